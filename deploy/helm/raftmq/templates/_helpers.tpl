{{/* The labels of a component. They are the StatefulSets' selectors, which cannot change. */}}
{{- define "raftmq.labels" -}}
{ app.kubernetes.io/name: raftmq, app.kubernetes.io/component: {{ . }} }
{{- end }}

{{/* Checks the members, and prints what their settings determine. */}}
{{- define "raftmq.layout" }}
{{- $pods := list }}
{{- range $server := list "namesrv" "broker" }}
  {{- range $ordinal, $member := (get $.Values $server).members }}
    {{- $pod := printf "%s-%d" $server $ordinal }}
    {{- $host := printf "%s.%s.%s.svc" $pod $server $.Release.Namespace }}
    {{- if ne $member.host $host }}
      {{- fail (printf "the settings and certificate of %s do not fit the pod %s" $member.host $host) }}
    {{- end }}
    {{- $own := $member.settings | b64dec | fromToml }}
    {{- with $own.Error }}
      {{- fail (printf "the settings of %s: %s" $pod .) }}
    {{- end }}
    {{- $data := dig "data" "" $own }}
    {{- if not (hasPrefix "/var/lib/raftmq/" (print (clean $data) "/")) }}
      {{- fail (printf "the data directory %q of %s is not on its volume, /var/lib/raftmq" $data $pod) }}
    {{- end }}
    {{- $ca := dig "node_tls" "ca" "/etc/raftmq/tls/ca.pem" $own }}
    {{- if ne $ca "/etc/raftmq/tls/ca.pem" }}
      {{- fail (printf "node_tls.ca of %s is %q, but the pod has /etc/raftmq/tls/ca.pem" $pod $ca) }}
    {{- end }}
    {{- $grace := int $.Values.broker.terminationGracePeriodSeconds }}
    {{- $stop := dig "remoting" "stop_grace_ms" 35000 $own | int }}
    {{- if and (eq $server "broker") (le (mul $grace 1000) $stop) }}
      {{- fail (printf "broker.terminationGracePeriodSeconds is %d, but must exceed remoting.stop_grace_ms of %s, %d ms" $grace $pod $stop) }}
    {{- end }}
    {{- $pods = append $pods $pod }}
  {{- else }}
    {{- fail (printf "%s.members is empty; pass the output of values.sh" $server) }}
  {{- end }}
{{- end }}
{{- range concat (.Values.join | default list) (.Values.maintenance | default list) }}
  {{- if not (has . $pods) }}
    {{- fail (printf "join or maintenance names %q, but the pods are %s" . (join ", " $pods)) }}
  {{- end }}
{{- end }}
{{- $settings := (first .Values.broker.members).settings | b64dec | fromToml }}
{{- $groups := dict }}
{{- $clients := dict "grpc" 8081 "api" 10911 }}
{{- range $settings.remoting.port }}
  {{- $port := splitList ":" .listen | last | atoi }}
  {{- if or (not (regexMatch "^[a-z]([-a-z0-9]{0,61}[a-z0-9])?$" .group)) (has .group (list "broker" "namesrv" "raftmq")) }}
    {{- fail (printf "broker group %q cannot name a Service: expected up to 63 lowercase letters, digits or '-', starting with a letter, other than broker, namesrv and raftmq" .group) }}
  {{- end }}
  {{- $ports := dict "remoting" $port }}
  {{- /* A port's name has at most 15 characters, so it cannot contain the group's. */}}
  {{- if ne $port 10911 }}
    {{- $_ := set $clients (print "remoting-" $port) $port }}
  {{- end }}
  {{- if $settings.remoting.vip_channel }}
    {{- $_ := set $ports "vip" (sub $port 2) }}
    {{- $_ := set $clients (print "vip-" (sub $port 2)) (sub $port 2) }}
  {{- end }}
  {{- $_ := set $groups .group $ports }}
{{- end }}
cluster: {{ quote $settings.cluster }}
nodeName: {{ dig "node_tls" "name" "" $settings | quote }}
nameServers: {{ join ";" $settings.name.members | quote }}
groups: {{ toJson $groups }}
# The ports are grouped by who uses them.
servers:
  broker:
    probePort: 8082
    ports: { clients: {{ toJson $clients }}, members: { raft: 10912 }, metrics: { metrics: 5557 }, console: { probes: 8082 } }
  namesrv:
    probePort: 9879
    ports: { clients: { api: 9876 }, members: { raft: 9878 }, metrics: { metrics: 9879 } }
{{- end }}
