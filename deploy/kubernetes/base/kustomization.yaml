apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: fedgen
resources:
  - ../storage
  - network.yaml
  - job.yaml
  - monitor.yaml
configMapGenerator:
  - name: fedgen-experiment
    files: [experiment.toml, run.sh] # and your own modules and small tables
generatorOptions:
  disableNameSuffixHash: true
  immutable: true # a job reads these files again at each retry
