# A kubeadm patch that runs Trilith in the etcd pod; docs/migration.md has the commands. kubeadm applies it to that pod
# because the file's name begins with `etcd`.
spec:
  securityContext:
    # kubeadm's keys and data directory belong to root.
    runAsUser: 0
    runAsGroup: 0
  containers:
    - name: etcd
      # Keep Trilith's version as the tag: `kubeadm upgrade` compares it with the version of its own etcd.
      image: localhost/trilith:0.2.0
      # /livez succeeds during a conversion or a repair. The paths that kubeadm chooses may not, and the kubelet would
      # then restart the member before it has finished.
      startupProbe:
        httpGet: {path: /livez}
      livenessProbe:
        httpGet: {path: /livez}
