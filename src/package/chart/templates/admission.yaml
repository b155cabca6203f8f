{{- $guard := `!(request.namespace in ["kube-system","mete-system"]) && ` }}
{{- $mapped := include "mete.matches" (list "request.namespace" (keys .Values.namespaces) $guard) }}
{{- $withQueues := list }}
{{- range $key, $_ := .Values.queues }}{{ $withQueues = append $withQueues (dir $key) }}{{ end }}
{{- $queued := printf `(%s) && has(object.metadata.labels) && ["mete/queue","kueue.x-k8s.io/queue-name"].exists(l, l in object.metadata.labels)` (include "mete.matches" (list "request.namespace" $withQueues $guard)) }}
{{- $replaced := toJson (prepend .Values.replacedSchedulers "default-scheduler") }}
{{- $hostPaths := "object.spec.volumes.map(v, has(v.hostPath) ? v.hostPath.path : '')" }}
{{- $volume := printf "'/spec/volumes/' + string(%s.indexOf('/var/lib/kubelet/device-plugins')) + '/hostPath" $hostPaths }}
{{- $namespaces := "{matchExpressions: [{key: kubernetes.io/metadata.name, operator: NotIn, values: [mete-system]}]}" }}
{{- $pods := `[{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}]` }}
{{- $mutations := list
  (dict "name" "" "rules" $pods
    "patch" (printf "[JSONPatch{op: 'add', path: '/spec/schedulerName', value: '%s'}]" .Values.schedulerName)
    "conditions" (list
      (dict "name" "mapped" "expression" (printf "%s || %s" $mapped $queued))
      (dict "name" "default-scheduler" "expression" (printf "object.spec.schedulerName in %s" $replaced))
      (dict "name" "unbound" "expression" "!has(object.spec.nodeName)")
      (dict "name" "no-daemon-set" "expression" "!has(object.metadata.ownerReferences) || !object.metadata.ownerReferences.exists(o, o.kind == 'DaemonSet')")))
  (dict "name" "jobs" "rules" "[{apiGroups: [batch], apiVersions: [v1], resources: [jobs], operations: [CREATE]}]"
    "patch" (printf "[JSONPatch{op: 'add', path: '/spec/template/spec/schedulerName', value: '%s'}]" .Values.schedulerName)
    "conditions" (list
      (dict "name" "queued" "expression" $queued)
      (dict "name" "unmapped" "expression" (printf "!(%s)" $mapped))
      (dict "name" "default-scheduler" "expression" (printf "object.spec.template.spec.schedulerName in %s" $replaced))))
  (dict "name" "gpus" "rules" $pods
    "patch" (printf "[JSONPatch{op: 'add', path: %s/path', value: '/var/lib/kubelet/mete/device-plugins'}, JSONPatch{op: 'add', path: %s/type', value: 'DirectoryOrCreate'}]" $volume $volume)
    "conditions" (list
      (dict "name" "plugin" "expression" (printf "object.spec.containers.exists(c, c.name.startsWith('nvidia-device-plugin')) && has(object.spec.volumes) && '/var/lib/kubelet/device-plugins' in %s" $hostPaths))
      (dict "name" "shared-node" "expression" (printf "object.spec.?affinity.?nodeAffinity.?requiredDuringSchedulingIgnoredDuringExecution.?nodeSelectorTerms.orValue([]).exists(t, t.?matchFields.orValue([]).exists(f, f.values.exists(n, %s)))" (include "mete.matches" (list "n" .Values.shareGpus ""))))))
}}
{{- if include "mete.webhook" . }}
# The pods fill it, and enter the certificate in the configuration.
apiVersion: v1
kind: Secret
metadata: {name: mete-webhook, namespace: mete-system}
type: Opaque
---
apiVersion: v1
kind: Service
metadata: {name: mete, namespace: mete-system}
spec:
  selector: {app.kubernetes.io/name: mete}
  ports: [{port: 443, targetPort: webhook}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: mete}
webhooks:
{{- range $mutations }}
- name: {{ with .name }}{{ . }}.{{ end }}scheduler.mete-system.svc
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {service: {namespace: mete-system, name: mete{{ with .name }}, path: /{{ . }}{{ end }}}}
  failurePolicy: Fail
  namespaceSelector: {{ $namespaces }}
  rules: {{ .rules }}
  matchConditions:
  {{- toYaml .conditions | nindent 2 }}
{{- end }}
{{- else }}
{{- $version := ternary "v1beta1" "v1" (semverCompare "<1.36.0-0" .Capabilities.KubeVersion.Version) }}
{{- range $mutations }}
{{- $name := printf "mete-%s" .name | trimSuffix "-" }}
---
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicy
metadata: {name: {{ $name }}}
spec:
  failurePolicy: Fail
  reinvocationPolicy: Never
  matchConstraints:
    namespaceSelector: {{ $namespaces }}
    resourceRules: {{ .rules }}
  matchConditions:
  {{- toYaml .conditions | nindent 2 }}
  mutations: [{patchType: JSONPatch, jsonPatch: {expression: {{ quote .patch }}}}]
---
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicyBinding
metadata: {name: {{ $name }}}
spec: {policyName: {{ $name }}}
{{- end }}
{{- end }}
{{- $left := "params.left" }}
---
# What the limit of a namespace's role leaves. With a built-in kind as the next policy's parameter, extension
# API servers that may not list it would never become ready.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: headrooms.quota.mete}
spec:
  group: quota.mete
  scope: Namespaced
  names: {kind: Headroom, plural: headrooms}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, required: [left], properties: {left: {type: string}}}}
---
# Refuses a pod that would not wait for mete, if it requests more than its role's limit leaves.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: mete-limits}
spec:
  failurePolicy: Ignore
  paramKind: {apiVersion: quota.mete/v1, kind: Headroom}
  matchConstraints:
    namespaceSelector: {{ $namespaces }}
    resourceRules: {{ $pods }}
  matchConditions:
  - name: bypasses
    expression: "has(object.spec.nodeName) || object.spec.schedulerName != '{{ .Values.schedulerName }}'"
  - name: charged
    expression: "!object.metadata.?ownerReferences.orValue([]).exists(o, o.kind in ['DaemonSet', 'Node']) && object.spec.?priorityClassName.orValue('') != 'system-node-critical'"
  validations:
  - expression: "{{ $left }}.split(',').map(e, e != '', e.split('=')).all(e, object.spec.containers.map(c, quantity(string(c.?resources.?requests[?e[0]].orValue('0'))).asApproximateFloat()).sum() <= quantity(e[1]).asApproximateFloat() + 0.0005)"
    messageExpression: "'the pod does not wait for mete, and exceeds what the limit of its role leaves: ' + {{ $left }}"
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: mete-limits}
spec: {policyName: mete-limits, validationActions: [Deny], paramRef: {name: mete, parameterNotFoundAction: Allow}}
---
# A kubelet that restarts rejects the placeholders. Without that status, schedulers go on counting them.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: mete-placeholders}
spec:
  failurePolicy: Ignore
  matchConstraints:
    namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: mete-system}}
    objectSelector: {matchLabels: {kubernetes.io/os: none}}
    resourceRules: [{apiGroups: [""], apiVersions: [v1], resources: [pods/status], operations: [UPDATE]}]
  validations:
  - expression: "has(object.metadata.deletionTimestamp) || object.status.?reason.orValue('') != 'PodOSSelectorNodeLabelDoesNotMatch'"
    message: the placeholder stays until mete has replaced it
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: mete-placeholders}
spec: {policyName: mete-placeholders, validationActions: [Deny]}
