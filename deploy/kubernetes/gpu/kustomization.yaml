# The run trains in its own process on one GPU of the head; no workers.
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
        value: sh /experiment/run.sh --set training.device=cuda --set runtime.backend=serial --set runtime.workers=auto
      - op: add
        path: /spec/rayClusterSpec/headGroupSpec/template/spec/containers/0/resources/limits/nvidia.com~1gpu
        value: 1
      - op: remove
        path: /spec/rayClusterSpec/workerGroupSpecs
      - op: remove # Ray's autoscaler cannot start without a worker group
        path: /spec/rayClusterSpec/enableInTreeAutoscaling
      - op: remove
        path: /spec/rayClusterSpec/autoscalerOptions
