# The immutable fields of the StatefulSet that release 0.1.0 shipped, with the smallest possible pod.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: trilith}
spec:
  serviceName: trilith
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: trilith}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
  template:
    metadata: {labels: {app: trilith}}
    spec: {containers: [{name: etcd, image: "localhost/trilith:0.1.0"}]}
