# The differences from kube-apiserver that are intended, or due to the reference's version. Bugs do not belong here.
# `make update-snapshots` generates docs/reference/api-differences.md from this file.
#
# A difference covers a mismatch if all regular expressions of one of its `matches` entries match:
#
#   request    the kind, field, operation and value: `apps/v1/Deployment spec.replicas create -1`
#   mismatch   the aspect and detail, as in mismatches.txt: `Rejected spec.x: Forbidden`
#   response   the message of Podium's response

- summary: A new HorizontalPodAutoscaler or CSIDriver has `metadata.generation` 1, whatever the client sends.
  reason: Clients can compare it with an observed generation, as for other kinds with a spec.
  category: intended
  matches:
    - {mismatch: '^(Object \S*\.|Accepted )metadata\.generation:', request: '^\S+/(HorizontalPodAutoscaler|CSIDriver) '}

- summary: A ServiceCIDR gets its finalizer at creation.
  reason: A controller adds it in Kubernetes, so the range is briefly unprotected there.
  category: intended
  matches:
    - {mismatch: '^Object \S*\.metadata\.finalizers', request: '^\S+/ServiceCIDR '}
    - {mismatch: '^(Object|Status)', request: '^\S+/ServiceCIDR scenario delete'}

- summary: The first IPv6 ServiceCIDR needs the annotation `podium.dev/pod-cidr`.
  reason: It enables IPv6 in the cluster, so it must also give the pods' range.
  category: intended
  matches:
    - mismatch: '^(Rejected|ExtraCause) metadata.annotations\[podium.dev/pod-cidr\]'

- summary: An Ingress that gains a host gets the annotation `gateway.podium.dev/hosts-since`.
  reason: The gateway uses it to decide which namespace claimed the host first.
  category: intended
  matches:
    - mismatch: '^Object .metadata.annotations: expected null, got \{"gateway.podium.dev/hosts-since'

- summary: An autoscaler's resource metric must be `cpu` or `memory`, and its metric selectors must be valid.
  reason: Kubernetes stores such an autoscaler, which then cannot fetch its metric.
  category: intended
  matches:
    - mismatch: '^(Rejected|ExtraCause) spec.metrics\[0\].\w+.(name: Unsupported|metric.selector)'

- summary: EndpointSlice ports must be in range, and the Service of an APIService and the namespace of a `paramRef` must have valid names.
  reason: Podium programs or looks up these values, and an invalid one can never work.
  category: intended
  matches:
    - {mismatch: '^Rejected ports\[0\].port:', request: '^\S+/EndpointSlice '}
    - mismatch: '^Rejected spec.(service.name|service.namespace|paramRef.namespace): Invalid'

- summary: A malformed patch, binding, `resourceVersion` or `runtimeClassName` gets a 4xx status instead of 500.
  reason: The error is the client's, and clients retry after 500.
  category: intended
  matches:
    - mismatch: '^Status expected 500 .*, got 4\d\d '

- summary: A JSON patch that does not apply gets a cause that names the failed operation.
  reason: kube-apiserver's response has no detail.
  category: intended
  matches:
    - mismatch: '^ExtraCause patch: the patch does not apply'

- summary: A patch that removes `apiVersion` gets no warnings about unknown fields.
  reason: kube-apiserver then decodes into its internal type, and wrongly reports `metadata` and `spec` as unknown.
  category: intended
  matches:
    - {mismatch: '^MissingWarning unknown field', request: '^\S+ apiVersion update'}

- summary: Errors in a CRD name its `v1` fields, such as `spec.versions[0].schema` instead of `spec.validation`.
  reason: kube-apiserver names fields of its internal type, which the manifest does not have. The test translates them.
  category: intended
  matches: []

- summary: The items of a list response have `apiVersion` and `kind`.
  reason: Stored objects are served without being encoded again. Kubernetes does the same for custom resources.
  category: intended
  matches:
    - mismatch: '^Object \.items\[\d+\]\.(apiVersion|kind): expected null'

- summary: A MicroTime without six fractional digits is accepted and normalized.
  reason: Released versions accept it, and no information is lost.
  category: intended
  matches:
    - {mismatch: '^(Accepted|Status|MissingCause|ExtraCause)', request: '(acquire|renew|event|lastObserved)Time \w+ "2001-01-01T00:00:00Z"$'}

- summary: Empty autoscaler `policies`, pod `overhead` and CRD schema `dependencies` count as absent instead of invalid.
  reason: Empty optional lists and maps are dropped before validation, as a Go client drops them before sending.
  category: intended
  matches:
    - {mismatch: '^Accepted 403', request: '^v1/Pod spec.overhead( create \{\}|\[cpu\] create missing)$'}
    - mismatch: '^Accepted spec.behavior.\w+.policies: Required'
    - {mismatch: '^Accepted \S+dependencies: Forbidden', request: 'dependencies( \w+ \{\}|\[sample\] \w+ missing)$'}

- summary: For most kinds, an update of `status` cannot change labels.
  reason: Permission to write a status should not change which selectors match the object.
  category: intended
  matches:
    - {mismatch: '^(Object|ManagedFields) \S*labels', request: 'MERGE \$path/status'}

- summary: Reviews, such as SubjectAccessReview, have no `managedFields`.
  reason: They are never stored.
  category: intended
  matches:
    - {mismatch: '^(ManagedFields|Object .metadata: expected \{"managedFields)', request: '^\S+Review '}

- summary: An EndpointSlice without `conditions` can be applied twice by different managers without a conflict.
  reason: In kube-apiserver the conflict comes only from the zero value that it adds.
  category: intended
  matches:
    - {mismatch: '^(Accepted|MissingCause) .endpoints: conflict', request: '^\S+/EndpointSlice scenario apply'}

- summary: A new pod gets no default tolerations, and a new Node no `not-ready` taint.
  reason: The [eviction delay](../operate/node-failure.md) is a cluster setting, and the scheduler reads the Ready condition.
  category: intended
  matches:
    - mismatch: '^Object \S*\.spec(\.tolerations|\.taints)?: expected .*node.kubernetes.io/not-ready'

- summary: A pod status without a phase is `Pending`, and clients cannot set the `status.used` of a ResourceQuota.
  reason: The server maintains these values.
  category: intended
  matches:
    - {mismatch: '^Object .status.phase: expected null', request: '^v1/Pod '}
    - {mismatch: '^Object \S*.status.used', request: '^v1/ResourceQuota '}

- summary: A volume's `emptyDir.medium`, `nfs.server`, `claimName` and `nodeStageSecretRef` must be well-formed.
  reason: Kubernetes stores such a volume, which then cannot be mounted.
  category: intended
  matches:
    - mismatch: '^(Rejected|ExtraCause) \S+\.(emptyDir.medium|nfs.server|claimName|nodeStageSecretRef.\w+): '

- summary: A claim's `dataSource` is validated and kept, whatever its kind.
  reason: Kubernetes silently drops a source that it does not know, and provisions an empty volume.
  category: intended
  matches:
    - {mismatch: '^(Rejected|ExtraCause|Object) \S*spec.dataSource', request: 'dataSource'}

- summary: The metadata of Job templates and `volumeClaimTemplates` must be valid, and the status of the latter is ignored.
  reason: In Kubernetes, such an error appears only when the controller creates the Job or claim.
  category: intended
  matches:
    - mismatch: '^(Rejected|ExtraCause) spec.(jobTemplate|volumeClaimTemplates\[\d\]).metadata'
    - {mismatch: '^(Rejected|ExtraCause) \S+name: Duplicate', request: 'spec.volumeClaimTemplates '}
    - {mismatch: '^(Object \S+status|(Accepted|MissingCause) spec: Forbidden)', request: 'volumeClaimTemplates\[0\].status'}

- summary: An Event must be in its object's namespace, a Job's selector cannot be empty, and a LimitRange needs a name.
  reason: Kubernetes applies the same rules to Events without `eventTime`, to other workloads and to other kinds.
  category: intended
  matches:
    - mismatch: '^(Rejected|ExtraCause) involvedObject.namespace'
    - mismatch: '^Rejected spec.selector: .* empty selector is invalid for job'
    - {mismatch: '^Rejected metadata.name: Required', request: '^v1/LimitRange '}

- summary: A forbidden list is accepted if it is empty, such as the `ports` of an ephemeral container.
  reason: Empty optional lists are dropped before validation, as a Go client drops them before sending.
  category: intended
  matches:
    - {mismatch: '^(Accepted|MissingCause) \S+\.(ports|resizePolicy|restartPolicyRules|resources|claims|managedFields|ownerReferences|finalizers): Forbidden', request: '( \w+ \[\]|\[0\] \w+ missing)$'}

- summary: A dry run checks the range of node ports.
  reason: Kubernetes checks it only when it allocates the port.
  category: intended
  matches:
    - mismatch: '^(Rejected|ExtraCause) .* provided port is not in the valid range'

- summary: Some errors name the field of the manifest, such as `spec.taints`, where kube-apiserver names `metadata.taints`.
  reason: The other path does not exist in the object.
  category: intended
  matches:
    - mismatch: '^(Missing|Extra)Cause ((metadata|spec).taints|(spec.)?(volumeMode|nodeAffinity): .*immutable|reportingCo\w+:|\S+\.([hH]ost(PID|IPC)|shareProcessNamespace|[lL]oadBalancerSourceRanges\S+|metadata.(uID|uid)|csi.(nodePublishSecretRef.)?name):)'

- summary: Some errors name the field or list item that is wrong, where kube-apiserver names its parent or a field that does not exist.
  reason: The path leads to the line of the manifest. For example, kube-apiserver reports a nameless claim template as a pod volume.
  category: intended
  matches:
    - {mismatch: '^(Missing|Extra)Cause \S+(openAPIV3Schema|\$schema): ', request: '\$schema '}
    - {mismatch: '^MissingCause spec.version: ', request: '^\S+/CustomResourceDefinition '}
    - {mismatch: '^(Missing|Extra)Cause spec.drivers', request: '^\S+/CSINode spec.drivers\[0\].(nodeID|topologyKeys)'}
    - {mismatch: '^(Missing|Extra)Cause spec.template.spec.volumes', request: '^\S+/StatefulSet spec.volumeClaimTemplates'}
    - {mismatch: '^(Missing|Extra)Cause allowedTopologies\[0\].matchLabelExpressions: (Duplicate value: ""|Required)'}
    - {mismatch: '^(Missing|Extra)Cause endpoints\[0\].addresses(\[0\])?: Invalid.* IPv[46] address'}
    - {mismatch: '^(Missing|Extra)Cause overhead.(limits|podFixed)', request: '^\S+/RuntimeClass '}
    - {mismatch: '^(Missing|Extra)Cause \S+adminAccess: Forbidden'}
    - {mismatch: '^(Missing|Extra)Cause \S*spec.resources.requests(\[cpu\])?: .* less than or equal'}
    - {mismatch: '^(Missing|Extra)Cause spec.attach(ed)?Required'}
    - {mismatch: '^(Missing|Extra)Cause status.(conditions|devices)\S*: (Invalid value: "Denied"|Duplicate)'}

- summary: A string in a CRD schema's `dependencies` or `items` gets status 400 instead of 422.
  reason: The error names the wrong type. Both servers reject the schema.
  category: intended
  matches:
    - {mismatch: '^Status expected 422 .* dependencies is not supported, got 400 '}
    - {mismatch: '^Status expected 422 .*, got 400 ', request: 'openAPIV3Schema.items create "'}

- summary: If an update omits a field that the server keeps, such as a Service's `clusterIP`, the field keeps its manager.
  reason: The value did not change, so a later apply by another manager should still conflict.
  category: intended
  matches:
    - {mismatch: '^ManagedFields \S+f:spec\S*: expected null', request: '^v1/(Service|Namespace|Pod|PersistentVolumeClaim) spec.(clusterIPs?|ipFamil\w+|finalizers|priority|preemptionPolicy|dataSource\w*|healthCheckNodePort|ports)\S* update (missing|""|\[\])$'}

- summary: An invalid `resourceClaimName` in a pod's status is reported on that field, and a ServiceAccount's table has no `Secrets` column.
  reason: Kubernetes 1.36 does the same.
  category: version
  matches:
    - mismatch: '^ExtraCause status.resourceClaimStatuses\[0\].resourceClaimName: Invalid'
    - {mismatch: '^Object .(columnDefinitions|rows)', request: '^v1/ServiceAccount scenario read TABLE'}

- summary: A Scale with no replicas has `spec.replicas` 0, instead of an empty spec.
  reason: Released versions send it, and a JSON patch can replace it.
  category: intended
  matches:
    - {mismatch: '^Object .spec.replicas: expected null, got 0', request: 'scenario scale'}

- summary: A policy's variables must have distinct names, a `Pods` metric needs the type `AverageValue`, and `maximumVolumeSize` cannot be negative.
  reason: Kubernetes stores such an object, but ignores a part of it.
  category: intended
  matches:
    - mismatch: '^Rejected (spec.variables\[1\].name: Duplicate|maximumVolumeSize: Invalid)'
    - {mismatch: '^(Rejected|MissingCause|ExtraCause) spec.metrics\[0\].pods.target.(type: .*must be AverageValue|averageValue: Required)', request: '(Value|Utilization|value)'}

- summary: A container may set `lifecycle.stopSignal`, and a pod the `seLinuxChangePolicy` `MountOption`.
  reason: Their feature gates are off in the reference.
  category: version
  matches:
    - {mismatch: '^(Object|ManagedFields|Rejected|ExtraCause) ', request: 'lifecycle.stopSignal'}
    - mismatch: '^(Accepted|MissingCause) \S+seLinuxChangePolicy: Unsupported value: "MountOption"'

- summary: The traffic distribution `PreferClose` gets a deprecation warning.
  reason: Kubernetes 1.36 sends it.
  category: version
  matches:
    - mismatch: '^ExtraWarning spec.trafficDistribution'

- summary: CSINode has a `status` subresource.
  reason: It is part of the Kubernetes 1.37 API.
  category: version
  matches:
    - request: '^\S+/CSINode scenario .*\$path/status'
    - {mismatch: '^Object \S*\.status: expected null, got \{\}$', request: '^\S+/CSINode '}

- summary: A ResourceSlice without devices has no `devices` key.
  reason: Kubernetes 1.36 omits it.
  category: version
  matches:
    - {mismatch: '^Object \S*\.spec.devices: expected null, got nothing$', request: '^\S+/ResourceSlice '}
    - {mismatch: '^ManagedFields \S+f:devices: expected \{\}', request: '^\S+/ResourceSlice '}

- summary: A device may consume counters that its own ResourceSlice does not define.
  reason: In Kubernetes 1.36, the counters are in another slice of the pool.
  category: version
  matches:
    - mismatch: '^(Accepted|MissingCause) spec.devices\[0\].consumesCounters.* must reference a counter'

- summary: Fields of [unsupported features](limitations.md), such as in-tree volume plugins, are rejected with 422.
  reason: Podium does not store a setting that it would ignore.
  category: intended
  matches:
    - {response: not supported by Podium}

- summary: A node can read all Nodes and ServiceAccounts, and list a claim of its own pods by name.
  reason: One credential serves the node agent, the Service proxy and the pod network, which watch these kinds. None holds a secret.
  category: intended
  matches:
    - {mismatch: '^Accepted', request: '^guards node GET /api/v1/(nodes|namespaces/\w+/serviceaccounts)\b'}
    - {mismatch: '^Accepted', request: '^guards node GET \S+/persistentvolumeclaims\?fieldSelector=metadata.name=own&'}

- summary: A node can add taints to itself, except `node.kubernetes.io/out-of-service`.
  reason: The machine config sets taints, also after the machine has joined. A taint can only repel pods.
  category: intended
  matches:
    - {mismatch: '^Accepted .*modify taints', request: '^guards node JSONPATCH .*op: add, path: /spec/taints/-, value: \{key: custom'}

- summary: A node cannot set its pod CIDR, read Endpoints, or list pods without selecting its own.
  reason: The pod CIDR decides where other nodes send traffic, and a node needs none of these.
  category: intended
  matches:
    - {mismatch: '^Rejected .*(modify pod addresses|resource "endpoints"|field selector spec.nodeName)', request: '^guards node '}

- summary: A TokenReview ignores the `status` of the request.
  reason: Kubernetes returns parts of it, which a caller could mistake for the result.
  category: intended
  matches:
    - {mismatch: '^Object \.status\.', request: '^\S+/TokenReview status'}

- summary: "`managedFields` omit the fields of a Lease, Node or Service that the server drops."
  reason: Kubernetes records an owner for a field that does not exist.
  category: intended
  matches:
    - {mismatch: '^ManagedFields', request: '^\S+/(Lease spec.(strategy|preferredHolder)|Node spec.configSource)'}
    - {mismatch: '^ManagedFields \S+: expected \{\}, got null', request: '^v1/Service spec.(externalIPs|healthCheckNodePort|type)\S* update'}

- summary: Errors about a webhook's Service and a RuntimeClass's tolerations name the field that is wrong.
  reason: Kubernetes swaps `name` and `namespace` in the first, and repeats `tolerations` in the second.
  category: intended
  matches:
    - mismatch: '^(Missing|Extra)Cause \S+[cC]lientConfig.service.name(space)?: Required'
    - mismatch: '^(Missing|Extra)Cause scheduling.tolerations'
