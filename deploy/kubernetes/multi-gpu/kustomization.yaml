# A head without a GPU and 2 to 4 workers with 4 GPUs each, sized for 7 billion parameters (docs/reference/clusters.md).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base]
images:
  - { name: fedgen, newName: registry.example.org/fedgen, newTag: 0.13.0-cuda }
patches:
  - target: { kind: RayJob, name: fedgen }
    patch: |-
      - op: replace
        path: /spec/entrypoint
        value: sh /experiment/run.sh --set training.device=cuda --set runtime.workers=8
      - op: add
        path: /spec/rayClusterSpec/headGroupSpec/rayStartParams/num-gpus
        value: "0"
      - op: replace
        path: /spec/rayClusterSpec/headGroupSpec/rayStartParams/object-store-memory
        value: "60000000000"
      - op: replace
        path: /spec/rayClusterSpec/headGroupSpec/template/spec/containers/0/resources
        value: { requests: { cpu: "8", memory: 160Gi, ephemeral-storage: 50Gi }, limits: { memory: 160Gi } }
      - { op: test, path: /spec/rayClusterSpec/headGroupSpec/template/spec/volumes/3/name, value: shm }
      - { op: replace, path: /spec/rayClusterSpec/headGroupSpec/template/spec/volumes/3/emptyDir/sizeLimit, value: 60Gi }
      - { op: replace, path: /spec/rayClusterSpec/workerGroupSpecs/0/groupName, value: gpu }
      - { op: replace, path: /spec/rayClusterSpec/workerGroupSpecs/0/minReplicas, value: 2 }
      - { op: replace, path: /spec/rayClusterSpec/workerGroupSpecs/0/maxReplicas, value: 4 }
      - op: replace
        path: /spec/rayClusterSpec/workerGroupSpecs/0/rayStartParams/object-store-memory
        value: "60000000000"
      - op: replace # KubeRay takes the number of Ray's GPUs from the limit
        path: /spec/rayClusterSpec/workerGroupSpecs/0/template/spec/containers/0/resources
        value:
          requests: { cpu: "16", memory: 256Gi, ephemeral-storage: 50Gi }
          limits: { cpu: "16", memory: 256Gi, nvidia.com/gpu: 4 }
      - op: add
        path: /spec/rayClusterSpec/workerGroupSpecs/0/template/spec/tolerations
        value: [{ key: nvidia.com/gpu, operator: Exists, effect: NoSchedule }]
      - { op: test, path: /spec/rayClusterSpec/workerGroupSpecs/0/template/spec/volumes/1/name, value: shm }
      - { op: replace, path: /spec/rayClusterSpec/workerGroupSpecs/0/template/spec/volumes/1/emptyDir/sizeLimit, value: 60Gi }
