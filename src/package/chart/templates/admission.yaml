{{- $names := list }}
{{- $prefixes := list }}
{{- range keys .Values.namespaces | sortAlpha }}
{{- if hasSuffix "*" . }}{{ $prefixes = append $prefixes (trimSuffix "*" .) }}{{ else }}{{ $names = append $names . }}{{ end }}
{{- end }}
{{- $mapped := printf `request.namespace in %s || !(request.namespace in ["kube-system","mete-system"]) && %s.exists(p, request.namespace.startsWith(p))` (toJson $names) (toJson $prefixes) }}
{{- $replaced := printf "object.spec.schedulerName in %s" (toJson (prepend .Values.replacedSchedulers "default-scheduler")) }}
{{- $conditions := list
  (dict "name" "mapped" "expression" $mapped)
  (dict "name" "default-scheduler" "expression" $replaced)
  (dict "name" "unbound" "expression" "!has(object.spec.nodeName)")
  (dict "name" "no-daemon-set" "expression" "!has(object.metadata.ownerReferences) || !object.metadata.ownerReferences.exists(o, o.kind == 'DaemonSet')")
}}
{{- $namespaces := "{matchExpressions: [{key: kubernetes.io/metadata.name, operator: NotIn, values: [mete-system]}]}" }}
{{- $rules := `[{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}]` }}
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
- name: scheduler.mete-system.svc
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {service: {namespace: mete-system, name: mete}}
  failurePolicy: Fail
  namespaceSelector: {{ $namespaces }}
  rules: {{ $rules }}
  matchConditions:
  {{- toYaml $conditions | nindent 2 }}
{{- else }}
{{- $version := ternary "v1beta1" "v1" (semverCompare "<1.36.0-0" .Capabilities.KubeVersion.Version) }}
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicy
metadata: {name: mete}
spec:
  failurePolicy: Fail
  reinvocationPolicy: Never
  matchConstraints:
    namespaceSelector: {{ $namespaces }}
    resourceRules: {{ $rules }}
  matchConditions:
  {{- toYaml $conditions | nindent 2 }}
  mutations:
  - patchType: JSONPatch
    jsonPatch:
      expression: "[JSONPatch{op: 'add', path: '/spec/schedulerName', value: '{{ .Values.schedulerName }}'}]"
---
apiVersion: admissionregistration.k8s.io/{{ $version }}
kind: MutatingAdmissionPolicyBinding
metadata: {name: mete}
spec: {policyName: mete}
{{- end }}
