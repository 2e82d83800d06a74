apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: fedgen
resources: [../storage, pod.yaml]
images:
  - { name: fedgen, newName: registry.example.org/fedgen, newTag: 0.13.0 }
