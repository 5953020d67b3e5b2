{{- /* Refuses values that do not fit together, and changes that the cluster cannot follow. Helm renders the last file name first. */ -}}
{{- $name := include "ringkv.name" . -}}
{{- $namespace := .Release.Namespace -}}
{{- $tls := .Values.tls -}}

{{- if not .Values.image -}}
{{- fail "set `image`, as in --set image=registry.example.com/ringkv:1; build it from tools/packaging/Dockerfile" -}}
{{- end -}}
{{- if not (regexMatch "^[a-z][-a-z0-9]{0,44}$" $name) -}}
{{- fail (printf "%s cannot name the pods; choose a release name that begins with a letter, has no dots, and has at most 38 characters" $name) -}}
{{- end -}}
{{- if has .Values.login.user (list "default" "admin" "chart-backup") -}}
{{- fail (printf "the user %s has another purpose; choose another login.user" .Values.login.user) -}}
{{- end -}}
{{- if and $tls.existingSecrets (ne (len $tls.existingSecrets) (int .Values.nodes)) -}}
{{- fail (printf "tls.existingSecrets must name %d secrets, one for each node" (int .Values.nodes)) -}}
{{- end -}}
{{- if and (not $tls.enabled) (or $tls.existingSecrets .Values.login.existingSecret) -}}
{{- fail "with tls.enabled=false there are no certificates and no login; remove tls.existingSecrets and login.existingSecret" -}}
{{- end -}}

{{- /* Without `lookup`, the API server refuses these changes, because they are in the StatefulSet's volumeClaimTemplates. */ -}}
{{- $set := lookup "apps/v1" "StatefulSet" $namespace $name -}}
{{- $claims := list -}}
{{- if $set -}}
  {{- $mode := dig "metadata" "annotations" "ringkv/tls" "" $set -}}
  {{- if not $mode -}}
    {{- fail (printf "the StatefulSet %s is not from this chart; if it is from kubernetes.yaml, delete that file's objects first, which keeps the volumes: see CHANGELOG.md" $name) -}}
  {{- end -}}
  {{- if ne $mode (include "ringkv.tlsMode" .) -}}
    {{- fail (printf "the nodes run with %s, and could not reach a node with %s; to change that, run `helm uninstall --wait`, which keeps the volumes, and install again" $mode (include "ringkv.tlsMode" .)) -}}
  {{- end -}}
  {{- $claims = $set.spec.volumeClaimTemplates -}}
  {{- $was := (first $claims).metadata.annotations -}}
  {{- if ne (get $was "ringkv/volume") (toJson .Values.volume) -}}
    {{- fail (printf "`volume` must stay %s, because a StatefulSet cannot change its volumes; to enlarge them, edit the claims data-%s-N" (get $was "ringkv/volume") $name) -}}
  {{- end -}}
{{- else -}}
  {{- range until 9 -}}
    {{- with lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-%d" $name .) -}}
      {{- $claims = append $claims . -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- range $claim := $claims -}}
  {{- range $key, $why := dict "nodes" "more or fewer pods do not add or remove nodes" "shards" "`ringkv admin split` adds shards" -}}
    {{- $was := dig "metadata" "annotations" (print "ringkv/" $key) "" $claim -}}
    {{- if and $was (ne (int $was) (int (get $.Values $key))) -}}
      {{- fail (printf "`%s` must stay %s, as when the volumes data-%s-N were created: %s" $key $was $name $why) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
