{{/* "true" if a webhook takes the place of the admission policy. */}}
{{- define "mete.webhook" -}}
{{- $isOld := semverCompare "<1.36.0-0" .Capabilities.KubeVersion.Version -}}
{{- if or (eq .Values.admission "webhook") (and (eq .Values.admission "auto") $isOld) }}true{{ end -}}
{{- end -}}

{{/* A map as KEY=VALUE,… */}}
{{- define "mete.pairs" -}}
{{- $pairs := list -}}
{{- range $key, $value := . }}{{ $pairs = append $pairs (printf "%s=%s" $key $value) }}{{ end -}}
{{- join "," $pairs -}}
{{- end -}}

{{/* Given a name, patterns and a guard: an expression for whether the name matches one of them. */}}
{{- define "mete.matches" -}}
{{- $names := list -}}
{{- $prefixes := list -}}
{{- range index . 1 | default list | uniq | sortAlpha -}}
{{- if hasSuffix "*" . }}{{ $prefixes = append $prefixes (trimSuffix "*" .) }}{{ else }}{{ $names = append $names . }}{{ end -}}
{{- end -}}
{{ index . 0 }} in {{ toJson $names }} || {{ index . 2 }}{{ toJson $prefixes }}.exists(p, {{ index . 0 }}.startsWith(p))
{{- end -}}

{{/* The framework's settings that differ from their defaults, as variables. */}}
{{- define "mete.env" -}}
{{- $values := .Values -}}
{{- $env := dict
  "METE_MASTERS" (required "set masters, such as --set masters={m1:7443}" (join "," $values.masters))
  "METE_FRAMEWORK__MODE" "kubelet"
  "METE_FRAMEWORK__SIDECAR" "true"
  "METE_FRAMEWORK__WEBHOOK" (include "mete.webhook" .)
  "METE_FRAMEWORK__NAME" (ternary "" $values.name (eq $values.name "kubernetes"))
  "METE_FRAMEWORK__ROLE" (ternary "" $values.role (eq $values.role "kubernetes"))
  "METE_FRAMEWORK__NAMESPACES" (include "mete.pairs" $values.namespaces)
  "METE_FRAMEWORK__QUEUES" (include "mete.pairs" $values.queues)
  "METE_FRAMEWORK__GPU_QUOTA" (ternary (toString $values.gpuQuota) "" (kindIs "bool" $values.gpuQuota))
  "METE_FRAMEWORK__WHOLE_JOBS" (ternary (toString $values.wholeJobs) "" (kindIs "bool" $values.wholeJobs))
  "METE_NODES__SHARE_GPUS" (join "," $values.shareGpus)
  "METE_FRAMEWORK__BANDS" (include "mete.pairs" $values.bands)
  "METE_CLUSTER__SCHEDULER" (ternary "" $values.schedulerName (eq $values.schedulerName "mete"))
  "METE_CLUSTER__REPLACED_SCHEDULERS" (join "," $values.replacedSchedulers)
  "METE_NODES__CORDON_GRACE" (ternary "" $values.cordonGrace (eq $values.cordonGrace "1m"))
  "METE_NODES__CORDON_TAINTS" (join "," $values.cordonTaints)
  "METE_NODES__PIN_GUARANTEED" (ternary "" "false" $values.pinGuaranteed)
  "METE_PLACEHOLDERS__IMAGE" (ternary $values.image "" $values.placeholders)
  "METE_PLACEHOLDERS__ARGS" (ternary "kube,pause" "" $values.placeholders)
  "METE_PLACEHOLDERS__PULL_SECRET" (ternary $values.imagePullSecret "" $values.placeholders)
-}}
{{- range $name, $value := $env }}
{{- if $value }}
- {name: {{ $name }}, value: {{ quote $value }}}
{{- end }}
{{- end }}
{{- end -}}

{{/* What both containers have, given their resources. It meets the restricted Pod Security Standard. */}}
{{- define "mete.container" -}}
imagePullPolicy: IfNotPresent
resources: {{ toJson (default (dict "requests" (dict "cpu" "100m" "memory" "128Mi")) .) }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
{{- end -}}

{{/* The configuration of mete's kube-scheduler. */}}
{{- define "mete.scheduler" -}}
apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
clientConnection: {kubeconfig: "", qps: 200, burst: 400}
leaderElection:
  leaderElect: true
  resourceNamespace: mete-system
  resourceName: scheduler-{{ .Values.schedulerName }}
percentageOfNodesToScore: 100
podInitialBackoffSeconds: 1
podMaxBackoffSeconds: 2
profiles:
- schedulerName: {{ quote .Values.schedulerName }}
  plugins:
    multiPoint: {disabled: [{name: DefaultPreemption}]}
    preFilter: {disabled: [{name: NodeResourcesFit}]}
    filter: {disabled: [{name: NodeResourcesFit}]}
extenders:
- urlPrefix: http://127.0.0.1:7446
  filterVerb: filter
  prioritizeVerb: prioritize
  bindVerb: bind
  weight: 1
  nodeCacheCapable: true
  ignorable: false
  httpTimeout: 30s
{{- end -}}
