# The values of the release `db`, apart from its certificates and its password.
storage: {log: {enabled: true, className: fast}}
tls: {enabled: true}
backup: {url: s3://bucket/db}
s3: {endpoint: "http://127.0.0.1:9000", existingSecret: s3}
monitoring: {podMonitor: true, alerts: true, dashboard: true, labels: {release: prometheus}}
spread: {nodes: required, zones: required}
# The election timeout also sets the wait for a lost member.
extraArgs: [--heartbeat-interval=50, --election-timeout=400, --bcrypt-cost=4]
