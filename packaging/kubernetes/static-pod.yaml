# The store of a control plane with one IPv4 node, with kubeadm's paths and certificates.
apiVersion: v1
kind: Pod
metadata:
  name: etcd
  namespace: kube-system
  labels: {component: etcd, tier: control-plane}
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  securityContext:
    # kubeadm's keys and data directory belong to root.
    runAsUser: 0
    runAsGroup: 0
    seccompProfile: {type: RuntimeDefault}
  volumes:
    - name: data
      hostPath: {path: /var/lib/etcd, type: DirectoryOrCreate}
    - name: certificates
      hostPath: {path: /etc/kubernetes/pki/etcd, type: Directory}
  containers:
    - name: etcd
      image: localhost/trilith:0.2.0
      env:
        - name: NODE
          valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
        - name: IP
          valueFrom: {fieldRef: {fieldPath: status.hostIP}}
      command:
        - etcd
        - --name=$(NODE)
        - --data-dir=/var/lib/etcd
        - --listen-client-urls=https://127.0.0.1:2379,https://$(IP):2379
        - --advertise-client-urls=https://$(IP):2379
        - --listen-peer-urls=https://$(IP):2380
        - --initial-advertise-peer-urls=https://$(IP):2380
        - --initial-cluster=$(NODE)=https://$(IP):2380
        - --listen-metrics-urls=http://127.0.0.1:2381
        - --cert-file=/etc/kubernetes/pki/etcd/server.crt
        - --key-file=/etc/kubernetes/pki/etcd/server.key
        - --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
        - --client-cert-auth
        - --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
        - --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
        - --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
        - --peer-client-cert-auth
        - --watch-progress-notify-interval=5s
      ports:
        - {name: metrics, containerPort: 2381}
      volumeMounts:
        - {name: data, mountPath: /var/lib/etcd}
        - {name: certificates, mountPath: /etc/kubernetes/pki/etcd, readOnly: true}
      resources:
        requests: {cpu: 100m, memory: 256Mi}
      startupProbe:
        httpGet: {host: 127.0.0.1, path: /livez, port: metrics}
        timeoutSeconds: 10
        failureThreshold: 180
      livenessProbe:
        httpGet: {host: 127.0.0.1, path: /livez, port: metrics}
        timeoutSeconds: 10
        failureThreshold: 8
      readinessProbe:
        httpGet: {host: 127.0.0.1, path: /readyz, port: metrics}
        periodSeconds: 2
        timeoutSeconds: 10
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
