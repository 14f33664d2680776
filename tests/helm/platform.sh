# shellcheck shell=bash
# What the chart runs on: a real API server, controllers and MinIO, and stand-ins for the kubelet and cert-manager.

# The limit of each wait. Only a failure reaches it, even on a slow machine.
WAIT_SECONDS_MAX=300
export AWS_ENDPOINT_URL=http://127.0.0.1:9000 AWS_ACCESS_KEY_ID=minio-user AWS_SECRET_ACCESS_KEY=minio-password

eventually() {
    local deadline=$((SECONDS + WAIT_SECONDS_MAX))
    until "$@" >attempt.log 2>&1; do
        [ $SECONDS -lt $deadline ] || { echo "FAILED: no success in $WAIT_SECONDS_MAX s: $*" >&2; exit 1; }
        sleep 0.5
    done
}

# key_pair FILE SUBJECT [OPENSSL_FLAG...]
key_pair() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout "$1.key" -out "$1.crt" -subj "$2" \
        "${@:3}" 2>>openssl.log
}

# certificate FILE SUBJECT HOSTS [USAGES]
certificate() {
    key_pair "$1" "$2" -CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE \
        -addext "subjectAltName=critical,DNS:${3//,/,DNS:}" -addext "extendedKeyUsage=${4:-serverAuth,clientAuth}"
}

# issue NAME: fills the secret of a Certificate, as cert-manager does.
issue() {
    local spec
    eventually kubectl get certificate "$1" --output json
    mapfile -t spec < <(jq -r '.spec | .secretName, if .commonName then "/CN=" + .commonName else "/" end,
        (.dnsNames, [.usages[] | select(endswith("auth")) | sub(" a"; "A")] | join(","))' attempt.log)
    certificate "${spec[@]}"
    kubectl create secret generic "${spec[0]}" --from-file={ca.crt,tls.crt="${spec[0]}.crt",tls.key="${spec[0]}.key"} \
        --dry-run=client --output=json | kubectl apply --filename -
}

# in_pod NAME COMMAND...: runs a command in the container of a member, as `kubectl exec` does.
in_pod() {
    local pid variables
    # The brackets keep grep from finding itself.
    pid=$(grep -lazx -- "--[n]ame=$1" /proc/[0-9]*/cmdline 2>/dev/null | cut -d/ -f3 || true)
    mapfile -d '' variables <"/proc/$pid/environ"
    env -i "${variables[@]}" "$(command -v nsenter)" --target "$pid" --mount --root --wd \
        --set{uid,gid}="$(stat -c %u "/proc/$pid")" "${@:2}"
}

# Prints the definition of a custom resource that takes any fields.
definition() {
    cat <<END
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ${2,,}s.$1}
spec:
  group: $1
  scope: Namespaced
  names: {kind: $2, plural: ${2,,}s}
  versions:
    - name: v1
      served: true
      storage: true
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
END
}

# Like the real image, it has no program but Trilith's.
create_image() {
    local n slot file place
    mkdir -p image/{etc,proc,usr/local/bin}
    mount -t proc none image/proc
    {
        echo 127.0.0.1 localhost
        echo 127.0.1.10 db-client.test.svc
        for n in 0 1 2 3 4; do
            echo "127.0.1.1$n db-$n.db.test.svc"
            echo "127.0.2.1$n plain-$n.plain.test.svc"
            # The releases of sequences.py.
            for slot in 0 1 2 3; do echo "127.0.1$slot.1$n s$slot-store-$n.s$slot-store.test.svc"; done
        done
    } >image/etc/hosts
    mount --bind image/etc/hosts /etc/hosts

    install -t image/usr/local/bin "$TRILITH"/{etcd,etcdctl,etcdutl}
    for file in $(ldd image/usr/local/bin/* | sed -n 's|^[^/]*\(/[^ ]*\) (0x.*|\1|p' | sort -u); do
        # The image has no ld.so.cache, so the loader searches only the standard directories.
        [[ $file =~ ^(/usr)?/lib ]] && place=$file || place=/usr/lib/${file##*/}
        install -D "$file" "image$place"
    done
}

start_control_plane() {
    certificate api /CN=api localhost
    echo admin,admin,1,system:masters >tokens
    mkdir .kube
    cat >.kube/config <<END
current-context: test
contexts: [{name: test, context: {cluster: test, user: admin, namespace: test}}]
clusters: [{name: test, cluster: {server: "https://localhost:6443", certificate-authority: $HOME/ca.crt}}]
users: [{name: admin, user: {token: admin}}]
END
    etcd --data-dir control-plane 2>control-plane.log &
    kube-apiserver --etcd-servers=http://127.0.0.1:2379 --{bind,advertise}-address=127.0.0.1 --token-auth-file=tokens \
        --{tls-cert,service-account-key}-file=api.crt --{tls-private,service-account-signing}-key-file=api.key \
        --service-account-issuer=test --endpoint-reconciler-type=none --service-cluster-ip-range=10.0.0.0/24 \
        --authorization-mode=RBAC --disable-admission-plugins=ServiceAccount,StorageObjectInUseProtection 2>api.log &
    eventually curl -fsS --cacert ca.crt -H 'Authorization: Bearer admin' https://localhost:6443/readyz

    kubectl create --validate=false --filename - <<END
apiVersion: v1
kind: Namespace
metadata: {name: test, labels: {pod-security.kubernetes.io/enforce: restricted}}
$(definition cert-manager.io Certificate)
$(definition monitoring.coreos.com PodMonitor)
$(definition monitoring.coreos.com PrometheusRule)
END
    kube-controller-manager --kubeconfig=.kube/config --controllers=statefulset,job,garbagecollector \
        --leader-elect=false --secure-port=0 2>controllers.log &
    python3 -B "$REPOSITORY/tests/helm/kubelet.py" >kubelet.log 2>&1 &
}

# The post-renderer `mirror` takes all images from another registry.
install_post_renderer() {
    local plugin=.local/share/helm/plugins/mirror
    mkdir -p $plugin
    cat >$plugin/plugin.yaml <<END
apiVersion: v1
type: postrenderer/v1
name: mirror
version: 1.0.0
runtime: subprocess
runtimeConfig:
  platformCommand: [{command: sed, args: ["s|localhost/trilith|localhost/mirror/trilith|"]}]
END
}

start_platform() {
    install_post_renderer
    ip link set lo up
    key_pair ca /CN=ca -addext keyUsage=keyCertSign
    create_image
    MINIO_ROOT_USER=$AWS_ACCESS_KEY_ID MINIO_ROOT_PASSWORD=$AWS_SECRET_ACCESS_KEY MINIO_UPDATE=off MINIO_BROWSER=off \
        MINIO_CALLHOME_ENABLE=off "$MINIO" server --address "${AWS_ENDPOINT_URL#*//}" minio >minio.log 2>&1 &
    start_control_plane
    eventually curl -fsS -X PUT --aws-sigv4 aws:amz:us-east-1:s3 --user $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' $AWS_ENDPOINT_URL/bucket
}
