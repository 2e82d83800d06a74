# Run folders outlive their pods; data sets are read by all nodes, so their storage class must allow that (such as NFS).
# Set sizes and a storageClassName here, before the first `kubectl apply`. For 7 billion parameters, give fedgen-runs 200Gi.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: fedgen-runs
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 20Gi } }
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: fedgen-data
spec:
  accessModes: [ReadWriteMany]
  resources: { requests: { storage: 20Gi } }
