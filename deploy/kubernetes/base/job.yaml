# A run with its own Ray cluster, which KubeRay removes afterwards. The run's process is on the head; workers come and go.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: fedgen
  labels: { app.kubernetes.io/name: fedgen }
spec:
  submissionMode: HTTPMode
  backoffLimit: 3 # a new cluster continues from the checkpoint
  shutdownAfterJobFinishes: true
  ttlSecondsAfterFinished: 600
  entrypoint: sh /experiment/run.sh
  rayClusterSpec:
    rayVersion: "2.61.0"
    enableInTreeAutoscaling: true
    autoscalerOptions:
      version: v2
      idleTimeoutSeconds: 120
      resources: { requests: { cpu: 200m, memory: 512Mi }, limits: { cpu: 500m, memory: 1Gi } }
      securityContext: &container # which the namespace demands of every container
        allowPrivilegeEscalation: false
        capabilities: { drop: [ALL] }
    authOptions:
      mode: token
    headGroupSpec:
      # Ray's store must fit into /dev/shm. By default it takes 30 % of the memory, and a disk if there is less.
      rayStartParams: { num-cpus: "0", dashboard-host: "0.0.0.0", object-store-memory: "2000000000" }
      template:
        metadata:
          labels: { app.kubernetes.io/name: fedgen }
        spec:
          securityContext: &rights
            runAsNonRoot: true
            runAsUser: 1000
            fsGroup: 1000
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: ray-head # without ports: KubeRay then names those that it needs
              image: fedgen
              env: &variables # for gated models of Hugging Face
                - { name: HF_TOKEN, valueFrom: { secretKeyRef: { name: huggingface, key: token, optional: true } } }
              resources: { requests: { cpu: "2", memory: 8Gi }, limits: { memory: 8Gi } }
              securityContext: *container
              volumeMounts:
                - { name: runs, mountPath: /runs }
                - { name: data, mountPath: /data, readOnly: true }
                - { name: experiment, mountPath: /experiment, readOnly: true }
                - { name: shm, mountPath: /dev/shm }
          volumes:
            - { name: runs, persistentVolumeClaim: { claimName: fedgen-runs } }
            - { name: data, persistentVolumeClaim: { claimName: fedgen-data, readOnly: true } }
            - { name: experiment, configMap: { name: fedgen-experiment } }
            - { name: shm, emptyDir: { medium: Memory, sizeLimit: 2Gi } }
    workerGroupSpecs:
      - groupName: cpu
        minReplicas: 1
        maxReplicas: 8
        replicas: 2
        rayStartParams: { object-store-memory: "2000000000" }
        template:
          metadata:
            labels: { app.kubernetes.io/name: fedgen }
          spec:
            securityContext: *rights
            containers:
              - name: ray-worker
                image: fedgen
                env: *variables
                resources: { requests: { cpu: "4", memory: 8Gi }, limits: { cpu: "4", memory: 8Gi } }
                securityContext: *container
                volumeMounts:
                  - { name: data, mountPath: /data, readOnly: true }
                  - { name: shm, mountPath: /dev/shm }
            volumes:
              - { name: data, persistentVolumeClaim: { claimName: fedgen-data, readOnly: true } }
              - { name: shm, emptyDir: { medium: Memory, sizeLimit: 2Gi } }
