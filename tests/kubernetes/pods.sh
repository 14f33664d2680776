# shellcheck shell=bash
# Lets the control plane of scenario.sh create pods, and saves them as the API server has stored them.

SAMPLE_DEPLOYMENTS=50
SAMPLE_REPLICAS=6

# deploy_sample NUMBER: applies a deployment with two or three containers. Its names and settings depend on the number.
deploy_sample() {
    jq -n --argjson n "$1" --argjson replicas $SAMPLE_REPLICAS --arg hash "$(sha512sum <<<"$1")" '
        def word($at): ("auth billing cache db feature grpc http log mail mode queue retry search timeout token url"
            / " ")[$hash[$at % 126:][:2] | explode | (.[0] * 7 + .[1]) % 16];
        def probe($path): {httpGet: {path: $path, port: "http"}, periodSeconds: (5 + $n % 10)};
        def container($c): {
            name: ["app", "proxy", "logs"][$c],
            image: "registry.example.com/\(word($c))@sha256:\($hash[$c * 32:][:64])",
            ports: [{name: "http", containerPort: (8080 + $c)}],
            env: [range(6 + $n % 17) | (. * 2 + $c * 40) as $at | {
                name: "\(word($at))_\(word($at + 1))_\(.)" | ascii_upcase,
                value: "\(word($at + 2)).\($hash[$at % 120:][:8])"}],
            resources: {requests: {cpu: "\(50 + $n)m", memory: "128Mi"}, limits: {memory: "\(256 + $n)Mi"}},
            livenessProbe: probe("/healthz"),
            readinessProbe: probe("/ready"),
            securityContext: {runAsNonRoot: true, readOnlyRootFilesystem: true},
            volumeMounts: [{name: "config", mountPath: "/etc/\(word($c))"}]};
        {app: "app-\($n)", team: word(9)} as $labels
        | {apiVersion: "apps/v1", kind: "Deployment", metadata: {name: $labels.app}, spec: {
            replicas: $replicas,
            selector: {matchLabels: $labels},
            template: {
                metadata: {labels: $labels, annotations: {"checksum/config": $hash[16:80]}},
                spec: {
                    nodeName: "m1",
                    containers: [container(range(2 + $n % 2))],
                    volumes: [{name: "config", configMap: {name: $labels.app}}]}}}}' |
        apply "/apis/apps/v1/namespaces/default/deployments/app-$1"
}

has_all_samples() {
    ctl get /registry/pods/default/ --prefix --keys-only | jq -e ".count == $SAMPLE_DEPLOYMENTS * $SAMPLE_REPLICAS"
}

# save_pods FILE: writes the input of `benchmark kubernetes --objects`.
save_pods() {
    local number
    for number in $(seq $SAMPLE_DEPLOYMENTS); do eventually deploy_sample "$number"; done
    eventually has_all_samples
    eventually report_running "$PODS"

    ctl get /registry/pods/default/ --prefix | jq -c '.kvs[] | {key, value}' >"$1.part"
    mv "$1.part" "$1"
    ok "$(wc -l <"$1") pods are in $1"
}
