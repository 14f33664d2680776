# Three members without TLS. Clients connect to trilith-client:2379.
# Generated from the Helm chart by packaging/kubernetes/generate.
apiVersion: v1
kind: Service
metadata:
  name: trilith
spec:
  clusterIP: None
  # Members must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app: trilith}
  ports:
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
apiVersion: v1
kind: Service
metadata:
  name: trilith-client
spec:
  selector: {app: trilith}
  ports:
    - {name: client, port: 2379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: trilith
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: trilith}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: trilith
spec:
  serviceName: trilith
  # Must match --initial-cluster. Changing it does not add or remove members.
  replicas: 3
  # The first member is not ready until the others run.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: trilith}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
  template:
    metadata:
      labels:
        app: trilith
    spec:
      automountServiceAccountToken: false
      # A service named etcd would otherwise set ETCD_ variables.
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: trilith}}}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: trilith}}
      volumes:
        - {name: trilith-tmp, emptyDir: {}}
      containers:
        - name: etcd
          image: localhost/trilith:0.2.0
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOMAIN
              value: trilith.$(NAMESPACE).svc
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 250m
              memory: 1Gi
          volumeMounts:
            - {name: data, mountPath: /var/lib/etcd}
            # etcdutl needs a writable directory.
            - {name: trilith-tmp, mountPath: /tmp}
          command:
            - etcd
            - --name=$(POD)
            - --data-dir=/var/lib/etcd/data
            - --initial-advertise-peer-urls=http://$(POD).$(DOMAIN):2380
            - "--initial-cluster=trilith-0=http://trilith-0.$(DOMAIN):2380,\
              trilith-1=http://trilith-1.$(DOMAIN):2380,\
              trilith-2=http://trilith-2.$(DOMAIN):2380"
            - --listen-client-urls=http://0.0.0.0:2379
            - --advertise-client-urls=http://$(POD).$(DOMAIN):2379
            - --listen-peer-urls=http://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            # A member that has lost its volume joins again. A new cluster begins only if all volumes are empty.
            - "--trilith-join=http://trilith-0.$(DOMAIN):2379,\
              http://trilith-1.$(DOMAIN):2379,\
              http://trilith-2.$(DOMAIN):2379"
            - --trilith-bootstrap
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 180
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 8
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 10
