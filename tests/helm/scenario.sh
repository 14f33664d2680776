# shellcheck shell=bash
# The steps of tests/helm/run, which starts this script in private namespaces.

set -Eeuo pipefail
[ $$ = 1 ] || { echo "start this script through tests/helm/run" >&2; exit 1; }
trap 'echo "FAILED: ${BASH_SOURCE[0]}:$LINENO, called from ${BASH_LINENO[*]}: $BASH_COMMAND" >&2' ERR
trap 'exit 1' INT TERM
source tests/helm/platform.sh
umask 022
cd
exec 3>&1 >commands.log

MANIFEST=$REPOSITORY/packaging/kubernetes/statefulset.yaml
# shellcheck disable=SC2016 # neither YAML nor Kubernetes may interpret it
PASSWORD='open: "$(POD)" #sesame'
# The Helm release under test, and the flags of its clients.
NAME=db
CLIENT=(--cacert=ca.crt --cert=client.crt --key=client.key --user=root "--password=$PASSWORD")

ok() { echo "ok after $SECONDS s: $*" >&3; }

# at N ARGUMENTS...: calls one member.
at() { etcdctl --endpoints="$NAME-$1.$NAME.test.svc:2379" --{dial,command}-timeout=60s "${CLIENT[@]}" "${@:2}"; }

# refused TEXT COMMAND...: the command fails with this text.
refused() { ! "${@:2}" >refusal.log 2>&1 && grep -F -- "$1" refusal.log; }

upgrade() { helm upgrade "$NAME" "$CHART" --reuse-values "$@"; }

# has_members COUNT VALUE: exactly these pods are voters, and each has this value.
has_members() {
    local n
    diff <(seq -f " $NAME-%g, false" 0 $(($1 - 1))) <(at 0 member list | cut -d, -f3,6 | sort) || return
    for n in $(seq 0 $(($1 - 1))); do [ "$(at "$n" get key --print-value-only)" = "$2" ] || return; done
}

settles() {
    kubectl rollout status "statefulset/$NAME" --timeout=${WAIT_SECONDS_MAX}s
    eventually has_members "$@"
}

check_files() {
    local release
    release=$(etcd --version | sed -n 's/^Trilith Version: //p')
    # Flux drops symbolic links, so the chart has copies.
    [ -z "$(find "$REPOSITORY/packaging/helm" -type l)" ]
    diff --recursive "$REPOSITORY"/packaging/{,helm/}monitoring >&2
    helm package "$REPOSITORY/packaging/helm" 2>&1
    CHART=trilith-$release.tgz
    helm lint --strict "$CHART"
    "$REPOSITORY/packaging/kubernetes/generate" 2>generate.log | diff "$MANIFEST" -
    [ "$(grep -rho 'image: localhost/.*' "$REPOSITORY"/packaging/kube* | sort -u)" = \
        "image: localhost/trilith:$release" ]

    refused members helm template "$CHART" --set members=4
    refused rootPasword helm template "$CHART" --set auth.rootPasword=x
    refused toTime helm template "$CHART" --set 'restore.url=s3://b,restore.toTime=1h ago'
    refused 'set tls.enabled' helm template "$CHART" --set tls.serverSecret=x
    refused issuerRef helm template "$CHART" --set tls.enabled=true,tls.certManager.issuerRef.kind=Issuer
    refused 'choose another' helm template on "$CHART"
    helm template "$CHART" --set enabled=true >/dev/null
    # The member has this flag in every release, and its restore only after 0.2.
    local restores=(helm template "$CHART" --set 'tls.enabled=true,restore.url=s3://b')
    [ "$("${restores[@]}" --set image.tag=0.2.0 | grep -c peer-cert-file)" = 1 ]
    [ "$("${restores[@]}" --set image.tag=0.3.0 | grep -c peer-cert-file)" = 2 ]

    kubectl --namespace default apply --filename "$REPOSITORY/tests/helm/earlier.yaml"
    kubectl --namespace default apply --filename "$MANIFEST"
    ok "wrong values are refused, and the plain manifest is current and applies over the earlier one"
}

# objects FLAG...: prints what a parent chart renders, as a JSON list.
objects() {
    helm template shop shop "$@" | kubectl create --dry-run=client --validate=false --filename - --output json | jq -s
}

check_subchart() {
    local all=store.tls.enabled=true,store.tls.certManager.issuerRef.name=ca,store.auth.rootPassword=x
    all+=,store.monitoring.podMonitor=true,store.monitoring.alerts=true,store.monitoring.dashboard=true
    mkdir -p shop/charts
    cp "$CHART" shop/charts
    echo '{apiVersion: v2, name: shop, version: 1.0.0, dependencies: [{name: trilith, version: "*", alias: store}]}' \
        >shop/Chart.yaml

    objects --set "$all,store.nameOverride=kv" | jq -e 'all(.metadata.name | startswith("shop-kv"))'
    # Not even a selector, a host or a secret has the name of the release.
    objects --set "$all,store.fullnameOverride=kv" | jq -e 'length > 10 and (tojson | contains("shop") | not)'

    objects --set "$all" --values "$REPOSITORY/tests/helm/metadata.yaml" >objects.json
    jq -e 'all(.metadata | .labels.team == "a" and .annotations.owner == "b")' objects.json
    jq -e 'map(.spec.template // empty) | length == 5
        and all(.metadata.labels.team == "a" and .metadata.labels.tier == "c" and .spec.affinity.nodeAffinity)' \
        objects.json
    jq -e '.[] | select(.kind == "StatefulSet").spec | .selector.matchLabels == {app: "shop"}
        and .volumeClaimTemplates[0].metadata == {name: "data"} and .template.spec.affinity.podAntiAffinity' \
        objects.json
    jq -e 'map(select(.kind == "Service") | [.spec.type, .metadata.labels.public, .metadata.annotations.pool])
        == [[null, null, null], ["LoadBalancer", "d", "e"]]' objects.json
    refused 'the label app' helm template "$CHART" --set podLabels.app=x

    # With --reuse-values, a release of an earlier chart has none of these.
    helm template "$CHART" --set={service,affinity,commonLabels,commonAnnotations,podLabels,nameOverride}=null
    helm template "$CHART" --set 'extraVolumeMounts[0].name=own,extraVolumeMounts[0].mountPath=/tmp' >own-tmp.yaml
    [ "$(grep -c /tmp own-tmp.yaml)" = 1 ]
    ok "a parent chart sets the names, labels, annotations, affinity and type of service"
}

# The namespace `default` has no kubelet, so these releases start no members.
check_aliases() {
    # This user may not read claims.
    local shop=(helm --namespace default --kube-as-user deployer upgrade --install shop shop)
    kubectl --namespace default create role deployer --verb '*' \
        --resource secrets,services,statefulsets,poddisruptionbudgets,pods
    kubectl --namespace default create rolebinding deployer --role deployer --user deployer
    eventually kubectl --namespace default --as deployer get pods

    # `helm create trilith` defines this helper, and a parent's definition wins.
    mkdir -p shop/templates
    echo '{{ define "trilith.name" }}trilith{{ end }}' >shop/templates/_helpers.tpl
    "${shop[@]}"
    refused 'would replace the cluster shop' "${shop[@]}" --set store.nameOverride=other

    # After `kubectl rollout undo`, there may be more members than the pod template lists.
    kubectl --namespace default scale statefulset shop --replicas 5
    refused 'removing members needs a quorum' "${shop[@]}"
    kubectl --namespace default delete statefulset shop
    "${shop[@]}"

    # Earlier charts wrote no such annotation.
    kubectl --namespace default annotate statefulset shop trilith/chart-
    sed -i 's/}]}$/}, {name: trilith, version: "*", alias: second}]}/' shop/Chart.yaml
    refused 'two subcharts have the name shop' "${shop[@]}"
    "${shop[@]}" --set second.nameOverride=second
    kubectl --namespace default get statefulset shop shop-second
    refused 'would replace the cluster' "${shop[@]}" --set store.nameOverride=second
    ok "an installation reads no claims, and a second alias gets a cluster only under a name of its own"
}

install_db() {
    helm install db "$CHART" --values "$REPOSITORY/tests/helm/values.yaml" \
        --set "backup.recipients={$(age-keygen -y identity)}" "$@"
}

first_start() {
    age-keygen -o identity 2>&1
    certificate client /CN=client client
    kubectl create secret generic s3 --from-literal=AWS_ACCESS_KEY_ID=$AWS_ACCESS_KEY_ID \
        --from-literal=AWS_SECRET_ACCESS_KEY=$AWS_SECRET_ACCESS_KEY
    install_db --set tls.certManager.issuerRef.name=ca --set-literal "auth.rootPassword=$PASSWORD" &
    local helm=$!
    issue db-server
    issue db-peer
    wait $helm
    eventually at 0 put key first
    settles 3 first

    refused 'permission denied' etcdctl --endpoints=db-client.test.svc:2379 --command-timeout=60s \
        "${CLIENT[@]:0:3}" get key
    refused 'authentication failed' at 0 --password=wrong auth init
    refused 'curl: (' curl -sS --cacert ca.crt https://db-0.db.test.svc:2379/version
    local peer=(curl -fsS --cacert ca.crt https://db-0.db.test.svc:2380/members)
    "${peer[@]}" --cert db-peer-tls.crt --key db-peer-tls.key
    refused 'curl: (' "${peer[@]}" --cert client.crt --key client.key
    [ "$(cat pod-*.log | grep -c sesame || true)" = 0 ]

    ls "volumes/$(kubectl get pvc log-db-0 --output 'jsonpath={.metadata.uid}')"/wal/*.wal
    kubectl get prometheusrule/db configmap/db-dashboard podmonitor/db pdb/db --output json | jq -e '.items
        | .[0].spec.groups[0].rules[0].alert and (.[1].data["trilith.json"] | fromjson).panels
            and .[2].spec.selector.matchLabels.app == "db" and .[2].spec.selector == .[3].spec.selector'
    ok "three members start with TLS, a password and a separate log"
}

resize() {
    upgrade --set members=5
    settles 5 first
    upgrade --set members=3
    settles 3 first
    helm rollback db 1
    refused 'these claims exist: data-db-3' upgrade --set members=5
    refused 'would replace the cluster db' upgrade --set nameOverride=other
    refused 'set tls.peerCommonName=peer.db.test.' upgrade --set tls.peerCommonName=new
    refused 'never overwritten' upgrade --set restore.url=s3://bucket/db
    refused 'at least one must stay' at 0 member retire https://db-{0,1,2}.db.test.svc:2380
    ok "three members become five, and three again"
}

# rename_peers OLD NEW: follows the manual.
rename_peers() {
    upgrade --set-json "extraArgs=[\"--peer-cert-allowed-cn=$1,$2\"]"
    settles 3 first
    upgrade --set "tls.peerCommonName=$2"
    issue db-peer
    # Unlike a real kubelet, the stand-in passes a changed secret only to new pods.
    kubectl rollout restart statefulset/db
    settles 3 first
    upgrade --set-json 'extraArgs=[]'
    settles 3 first
    ok "the peers' common name changes in three upgrades"
}

is_backed_up() { etcdutl backup verify s3://bucket/db --identity identity --to-revision "$1"; }
has_stopped() { ! grep -qa -- '--name=d[b]-' /proc/[0-9]*/cmdline; }
revision() { at 0 get key --write-out json | jq .header.revision; }

# paste_manual FIRST_WORDS [SED_SCRIPT]: runs a block of the manual, in which in_pod stands in for `kubectl exec`.
paste_manual() {
    local edits="s/kubectl exec \(.*\) -- /in_pod \1 /; ${2:-}"
    eval "$(sed -n "/^    $1/,/^\$/p" "$REPOSITORY/docs/helm.md" | sed "$edits")"
}

restore_backup() {
    local good
    eventually at 0 put key good
    good=$(revision)
    eventually at 0 put key bad
    eventually is_backed_up "$(revision)"
    install -m 644 identity "volumes/$(kubectl get pvc data-db-0 --output 'jsonpath={.metadata.uid}')"
    eventually in_pod db-0 etcdutl backup verify s3://bucket/db --identity /var/lib/etcd/identity

    # Without its key, the backup fails the manual's check.
    refused identity paste_manual 'kubectl exec db-0 -- etcdutl'
    kubectl get statefulset/db pvc/data-db-0
    paste_manual 'kubectl exec db-0 -- etcdutl' 's|bucket/db|& --identity /var/lib/etcd/identity|' 2>&1
    eventually has_stopped
    [ -z "$(kubectl get pvc --selector app=db --output name)" ]

    # This release takes its certificates and its password from existing secrets.
    kubectl create secret generic keys --from-file=identity --from-literal="password=$PASSWORD"
    install_db --set "restore.url=s3://bucket/db,restore.toRevision=$good,restore.identitySecret=keys" \
        --set auth.existingSecret=keys,tls.serverSecret=db-server-tls,tls.peerSecret=db-peer-tls
    settles 3 good
    [ "$(revision)" -gt 1000000000 ]
    refused 'would restore instead of joining' upgrade --set members=5
    ok "a new release restores a revision of the encrypted backup"
}

# The first member returns with a new id. A restore that is still configured must not run again.
lose_volumes() {
    local before
    before=$(at 1 member list)
    eventually at 0 put key later
    paste_manual 'kubectl wait' "s/db-0/$NAME-one/; s/db-1/$NAME-0/g; s/-one/-1/; s/db-2/$NAME-2/"
    eventually has_changed "$before"
    settles 3 later
    ok "a member of $NAME that has lost its volumes joins again"
}

has_changed() { at 1 member list >members && [ "$(<members)" != "$1" ]; }

restart_restored() {
    kubectl delete pod db-1
    eventually grep 'Not restoring: this member has data' pod-db-1.log
    settles 3 later
    ok "a restored member keeps its later writes"
}

# Removing two of three members works only before their pods stop.
without_tls() {
    helm uninstall db
    NAME=plain CLIENT=()
    helm install plain "$CHART" --set members=1
    eventually at 0 put key plain
    upgrade --set members=3
    settles 3 plain
    lose_volumes
    refused 'cannot change' upgrade --set tls.enabled=true
    eventually at 2 member list
    eventually at 0 --endpoints=plain-{1,2}.plain.test.svc:2379 move-leader "$(grep plain-2 attempt.log | cut -d, -f1)"
    helm rollback plain 1
    settles 1 later
    ok "one member becomes three, and a rollback removes two, among them the leader"

    mkdir snapshots
    at 0 snapshot save snapshots/saved.db 2>&1
    chmod a+r snapshots/saved.db
    helm uninstall plain --cascade foreground --wait
    kubectl delete pvc data-plain-{0,1,2}
    kubectl label namespace test pod-security.kubernetes.io/enforce-
    helm install plain "$CHART" --set restore.snapshot=/snapshots/saved.db \
        --set "extraVolumes[0].name=snapshots,extraVolumes[0].hostPath.path=$HOME/snapshots" \
        --set 'extraVolumeMounts[0].name=snapshots,extraVolumeMounts[0].mountPath=/snapshots'
    settles 3 later
    upgrade --set restore.snapshot=
    settles 3 later
    ok "a new release restores a snapshot"
}

# sequences FLAG...
sequences() {
    # shellcheck disable=SC2086 # one argument for each seed
    python3 -B "$REPOSITORY/tests/helm/sequences.py" "$REPOSITORY/packaging/helm" --seeds $SEEDS "$@" >&3
}

start_platform
# The sequences have releases of their own, and mostly wait, so they run beside the other steps.
case $EXTENT in
random) sequences; exit ;;
short) sequences --known --steps 4 & ;;
long) sequences --known --further & ;;
esac
sequences=$!

check_files
check_subchart
check_aliases
first_start
resize
[ "$EXTENT" = short ] || rename_peers peer.db.test renamed
restore_backup
lose_volumes
restart_restored
[ "$EXTENT" = short ] || without_tls
wait $sequences
