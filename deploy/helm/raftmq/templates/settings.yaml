{{- $layout := include "raftmq.layout" . | fromYaml }}
{{- range $server, $own := $layout.servers }}
{{- $members := (get $.Values $server).members }}
---
apiVersion: v1
kind: ConfigMap
metadata: { name: {{ $server }}, namespace: {{ quote $.Release.Namespace }} }
data:
  {{- range $ordinal, $member := $members }}
  {{ $server }}-{{ $ordinal }}.toml: {{ b64dec $member.settings | toJson }}
  {{- end }}
  # A StatefulSet cannot stop a chosen pod, so a pod in maintenance idles instead.
  start.sh: |
    set -eu
    rm -f /tmp/maintenance
    case " {{ join " " $.Values.maintenance }} " in *" $POD_NAME "*)
      echo "$POD_NAME is in maintenance: its server is not started" | tee /tmp/maintenance
      trap 'exit 0' TERM
      sleep infinity &
      wait
      exit
    esac
    case " {{ join " " $.Values.join }} " in *" $POD_NAME "*) set -- "$@" --join ;; esac
    exec "$@"
  {{- if eq $server "broker" }}
  # The disruption budget must not count a broker that lacks a group, but a group without a quorum must not empty the Services.
  ready.sh: |
    passes() { curl -fs --max-time 2 -o /dev/null "http://$1:{{ $own.probePort }}/$2"; }
    if passes 127.0.0.1 readyz; then exit 0; fi
    passes 127.0.0.1 'readyz?any' || { echo "no broker group serves"; exit 1; }
    for host in{{ range $members }} {{ .host }}{{ end }}; do
      if passes $host readyz; then echo "/readyz fails here, but passes on $host"; exit 1; fi
    done
  {{- end }}
  mqadmin.sh: |
    tls=/etc/raftmq/tls
    export NAMESRV_ADDR={{ squote $layout.nameServers }}
    exec mqadmin --tls-ca $tls/ca.pem --node-certificate "$tls/$POD_NAME.pem" --node-key "$tls/$POD_NAME.key"
    {{- with $layout.nodeName }} --node-name {{ squote . }}{{ end }} "$@"
  publish-addresses.sh: |
    set -eu
    kv() { sh /etc/raftmq/settings/mqadmin.sh kv "$@" --namespace CLASSIC_ADDRESS; }
    {{- range $group, $ports := $layout.groups }}
    kv get --key {{ $group }} >/dev/null 2>&1 ||
      kv put --key {{ $group }} --expect 0 --value {{ $group }}.{{ $.Release.Namespace }}.svc:{{ $ports.remoting }} >/dev/null
    {{- end }}
    kv list
---
apiVersion: v1
kind: Secret
metadata: { name: {{ $server }}-tls, namespace: {{ quote $.Release.Namespace }} }
data:
  ca.pem: {{ (first $members).ca }}
  {{- range $ordinal, $member := $members }}
  {{ $server }}-{{ $ordinal }}.pem: {{ $member.certificate }}
  {{ $server }}-{{ $ordinal }}.key: {{ $member.key }}
  {{- end }}
{{- end }}
