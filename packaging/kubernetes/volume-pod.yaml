# A shell on the volume of trilith-0, whose own image has none. `restore` creates such a pod for each member.
apiVersion: v1
kind: Pod
metadata:
  name: volume-trilith-0
spec:
  automountServiceAccountToken: false
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  # As in the StatefulSet, so that the member owns the files.
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: data-trilith-0}
  containers:
    - name: shell
      image: docker.io/library/busybox:1.37
      command: [sleep, "86400"]
      workingDir: /var/lib/etcd
      volumeMounts:
        - {name: data, mountPath: /var/lib/etcd}
      resources:
        requests: {cpu: 100m, memory: 128Mi}
        limits: {memory: 128Mi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
