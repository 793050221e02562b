# Values that the schema alone does not provide. The first of each list is valid; the others are tried too, and may be invalid.
#
# The generator adds required fields, and replaces null with a valid value. To test a field that the first sample of its type lacks, it
# starts from the first sample that has the field. Members of a union, and fields that depend on each other, therefore need a sample.

# A case whose name contains one of these gets one value instead of all, because Podium, or both servers, reject the enclosing field.
single_value: [.awsElasticBlockStore., .azureDisk., .azureFile., .cephfs., .cinder., .fc., .flexVolume., .flocker., .gcePersistentDisk.,
  .gitRepo., .glusterfs., .iscsi., .photonPersistentDisk., .portworxVolume., .quobyte., .rbd., .scaleIO., .storageos., .vsphereVolume.,
  .inlineVolumeSpec., "template.spec.ephemeralContainers["]

types:
  Quantity: ["1", "2", "0", "-1", 100m, 1.5Gi, "0.0001", 1000]
  IntOrString: [1, 2, 0, -1, 65536, 50%, 101%, http]
  Time: ["2001-01-01T00:00:00Z", "2001-02-01T01:00:00.5+01:00"]
  MicroTime: ["2001-01-01T00:00:00.000000Z", "2001-02-01T00:00:00.000001Z", "2001-01-01T00:00:00Z"]
  RawExtension: [{a: 1}, {a: 2}]
  ManagedFieldsEntry: [{manager: sample, operation: Update, apiVersion: v1, fieldsType: FieldsV1, fieldsV1: {"f:data": {}}}]
  LabelSelector: [{matchLabels: {sample: sample}}]
  LabelSelectorRequirement: &requirement [{operator: In, values: ~}, {operator: Exists}]
  FieldSelectorRequirement: *requirement
  LocalObjectReference: &named [{name: sample}]
  SecretReference: [{name: sample, namespace: sample}]

  # Pods
  Pod: &spec [{spec: ~}]
  PodTemplate: [{template: ~}]
  PodTemplateSpec: [{metadata: {labels: {sample: sample}}, spec: ~}]
  PodSpec:
    - {volumes: [{name: sample}, {name: block, persistentVolumeClaim: ~}]}
    - {dnsPolicy: None, dnsConfig: {nameservers: ~}}
    - {hostNetwork: true, containers: [{image: a, ports: [{containerPort: 80}]}]}
    - {hostPID: true}
    - {hostIPC: true}
    - {hostUsers: false}
    - {hostUsers: false, hostPID: true, hostIPC: true, hostNetwork: true}
    - {hostNetwork: true, containers: [{image: a, ports: [{containerPort: 80, hostPort: 81}]}]}
  Container: [{image: "sample:1"}, {image: "sample:1", restartPolicy: Never, restartPolicyRules: ~}]
  EphemeralContainer: [{name: debug, image: "sample:1"}]
  ContainerResizePolicy: [{resourceName: cpu, restartPolicy: NotRequired}]
  ContainerRestartRule: [{action: Restart, exitCodes: {operator: In, values: ~}}]
  EnvVarSource: [{fieldRef: ~}, {resourceFieldRef: ~}, {configMapKeyRef: ~}, {secretKeyRef: ~}, {fileKeyRef: ~}, {fieldRef: ~, secretKeyRef: ~}]
  EnvFromSource: [{configMapRef: ~}, {secretRef: ~}, {configMapRef: ~, secretRef: ~}]
  ConfigMapKeySelector: *named
  SecretKeySelector: *named
  ConfigMapEnvSource: *named
  SecretEnvSource: *named
  ConfigMapVolumeSource: *named
  ConfigMapProjection: *named
  SecretProjection: *named
  PodDNSConfigOption: *named
  SecretVolumeSource: [{secretName: ~}]
  ResourceFieldSelector: [{resource: limits.cpu, containerName: ~}]
  DownwardAPIVolumeFile: [{fieldRef: ~}, {resourceFieldRef: ~}, {fieldRef: ~, resourceFieldRef: ~}]
  ClusterTrustBundleProjection: [{name: ~}, {signerName: ~, labelSelector: ~}]
  PodCertificateProjection: [{keyType: ED25519, credentialBundlePath: bundle}]
  Probe: [{exec: ~}, {httpGet: ~}, {tcpSocket: ~}, {grpc: ~}, {exec: ~, grpc: ~}]
  LifecycleHandler: [{exec: ~}, {httpGet: ~}, {tcpSocket: ~}, {sleep: ~}, {exec: ~, sleep: ~}]
  ExecAction: [{command: ~}]
  SeccompProfile: &profile [{type: RuntimeDefault}, {type: Localhost, localhostProfile: ~}]
  AppArmorProfile: *profile
  SecurityContext: [{}, {privileged: true}, {allowPrivilegeEscalation: false}, {privileged: true, allowPrivilegeEscalation: false}]
  ResourceRequirements: [{}, {limits: ~}, {requests: ~}, {requests: {cpu: "2"}, limits: {cpu: "1"}}]
  VolumeMount: [{mountPath: /sample}, {readOnly: true, recursiveReadOnly: Enabled}]
  VolumeDevice: [{name: block, devicePath: /dev/sample}]
  ImageVolumeSource: [{reference: ~}]
  EphemeralVolumeSource: [{volumeClaimTemplate: ~}]
  PodResourceClaim: [{resourceClaimName: ~}, {resourceClaimTemplateName: ~}]
  NodeSelectorTerm: [{matchExpressions: ~}, {matchFields: [{key: metadata.name, operator: In, values: ~}]}]
  NodeSelectorRequirement: *requirement
  PodAffinityTerm: [{labelSelector: ~}]
  TopologySpreadConstraint: [{labelSelector: ~}]
  Toleration: &toleration [{key: ~, operator: Equal, effect: NoExecute}, {operator: Exists}]

  # Other kinds of core/v1
  Secret:
    - {}
    - {immutable: true, data: ~}
  core.v1.Event:
    - {involvedObject: {namespace: event}}
    - {involvedObject: {namespace: event}, eventTime: ~, reportingComponent: ~, reportingInstance: ~, action: ~, reason: ~}
  EventSeries: [{count: 2, lastObservedTime: ~}]
  EndpointSubset: [{addresses: ~, ports: ~}]
  ServiceAccount: [{}, {secrets: *named}]
  LimitRangeItem: [{type: Container}, {type: Pod}, {type: PersistentVolumeClaim}]
  ScopedResourceSelectorRequirement: [{scopeName: PriorityClass, operator: In, values: ~}]
  NodeConfigSource: [{configMap: ~}]
  PersistentVolumeClaim: *spec
  PersistentVolumeClaimSpec: [{accessModes: [ReadWriteOnce], storageClassName: ~, resources: {requests: {storage: 1Gi}}}]
  TypedLocalObjectReference: &claim [{kind: PersistentVolumeClaim}]
  TypedObjectReference: *claim
  PersistentVolume: *spec
  PersistentVolumeSpec:
    - {accessModes: &modes [ReadWriteOnce], capacity: &size {storage: 1Gi}, csi: ~}
    - {accessModes: *modes, capacity: *size, hostPath: ~}
    - {accessModes: *modes, capacity: *size, nfs: ~}
    - {accessModes: *modes, capacity: *size, local: ~, nodeAffinity: {required: ~}}
  ReplicationController: [{spec: {template: ~}}]
  Service: [{spec: ~}, {spec: {type: LoadBalancer, ports: ~}, status: ~}]
  ServiceSpec:
    - {ports: ~}
    - {ports: ~, type: NodePort, externalTrafficPolicy: Local}
    - {ports: ~, type: LoadBalancer, loadBalancerClass: ~, loadBalancerSourceRanges: ~, allocateLoadBalancerNodePorts: ~}
    - {ports: ~, type: LoadBalancer, externalTrafficPolicy: Local, healthCheckNodePort: 30001}
    - {ports: ~, sessionAffinity: ClientIP, sessionAffinityConfig: ~}
    - {ports: ~, clusterIP: 10.96.0.20}
    - {ports: ~, clusterIP: 10.96.0.21, clusterIPs: [10.96.0.21]}
    - {type: ExternalName, externalName: ~}
    - {type: NodePort, ports: [{nodePort: 80}]}
    - {type: NodePort, ports: [{nodePort: 30002}]}
    - {clusterIP: None, sessionAffinity: ClientIP}
  LoadBalancerIngress: [{ip: ~}]

  # Workloads
  ControllerRevision: [{data: ~}]
  DaemonSet: *spec
  Deployment: *spec
  StatefulSet: *spec
  StatefulSetSpec: [{}, {volumeClaimTemplates: [{metadata: {name: data}, spec: ~}]}]
  ReplicaSet: [{spec: {template: ~}}]
  RollingUpdateDaemonSet: [{}, {maxUnavailable: 0, maxSurge: 1}]
  Job: *spec
  CronJob: [{spec: {jobTemplate: {spec: ~}}}]
  JobSpec:
    - {template: &job {spec: {restartPolicy: Never, volumes: [{name: sample}]}}}
    - {template: *job, completionMode: Indexed, completions: 2}
    - {template: *job, completionMode: Indexed, completions: 2, backoffLimitPerIndex: 1, maxFailedIndexes: 1}
    - {template: *job, completionMode: Indexed, completions: 2, successPolicy: {rules: [{succeededCount: 1}]}}
    - {template: {metadata: {labels: ~}, spec: {restartPolicy: Never}}, manualSelector: true, selector: ~}
  PodFailurePolicyRule: [{onExitCodes: ~}, {onPodConditions: ~}]

  # Autoscaling
  HorizontalPodAutoscaler: *spec
  CrossVersionObjectReference: [{apiVersion: apps/v1, kind: Deployment}]
  MetricSpec:
    - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}
    - {type: ContainerResource, containerResource: {name: cpu}}
    - {type: Pods, pods: ~}
    - {type: Object, object: ~}
    - {type: External, external: ~}
    - {type: Pods, pods: ~, external: ~}
  MetricTarget: [{type: AverageValue, averageValue: ~}, {type: Value, value: ~}]
  HPAScalingPolicy: [{type: Pods}]

  # Networking
  Ingress: [{spec: {defaultBackend: ~}}]
  IngressBackend: [{service: {port: ~}}, {resource: ~}, {service: {port: ~}, resource: ~}]
  ServiceBackendPort: [{number: 80}, {name: http}, {number: 80, name: http}]
  HTTPIngressPath: [{path: /sample}]
  IngressClass: [{spec: {controller: example.com/sample}}]
  IngressClassParametersReference: [{}, {scope: Namespace, namespace: ~}]
  IPAddress: [{metadata: {name: 192.0.2.1}, spec: ~}]
  ServiceCIDR: [{spec: {cidrs: ~}}]
  NetworkPolicyPeer: [{podSelector: ~}, {ipBlock: ~}, {podSelector: ~, ipBlock: ~}]
  NetworkPolicyPort: [{port: 1}]
  EndpointSlice: [{addressType: IPv4}]

  # Authentication and authorization
  TokenReviewSpec: [{token: ~}]
  LocalSubjectAccessReview: [{spec: {user: ~, resourceAttributes: {namespace: localsubjectaccessreview}}}]
  SubjectAccessReviewSpec: [{user: ~, resourceAttributes: ~}, {user: ~, nonResourceAttributes: ~}]
  SelfSubjectAccessReviewSpec: [{resourceAttributes: ~}, {nonResourceAttributes: ~}, {resourceAttributes: ~, nonResourceAttributes: ~}]
  SelfSubjectRulesReviewSpec: [{namespace: ~}]
  FieldSelectorAttributes: &attributes [{rawSelector: a=b}, {requirements: ~}, {rawSelector: a=b, requirements: ~}]
  LabelSelectorAttributes: *attributes
  PolicyRule: [{apiGroups: ~, resources: ~}, {nonResourceURLs: ~}]
  AggregationRule: [{clusterRoleSelectors: ~}]
  RoleRef: [{apiGroup: rbac.authorization.k8s.io, kind: ClusterRole}]
  rbac.v1.Subject: [{kind: ServiceAccount, namespace: ~}, {kind: User, apiGroup: rbac.authorization.k8s.io}, {kind: Group}]
  CertificateSigningRequestSpec: [{usages: [client auth]}]

  # Extensions. No rule matches a real resource, so no webhook is ever called.
  WebhookClientConfig: [{service: ~}, {url: ~}, {service: ~, url: ~}]
  MutatingWebhook: &webhook [{name: sample.example.com, sideEffects: None}]
  ValidatingWebhook: *webhook
  RuleWithOperations: &rule [{apiGroups: ~, apiVersions: ~, resources: ~, operations: [CREATE]}]
  NamedRuleWithOperations: *rule
  ValidatingAdmissionPolicy: [{spec: {matchConstraints: {resourceRules: ~}, validations: ~}}]
  ValidatingAdmissionPolicyBinding: [{spec: {policyName: ~, validationActions: [Deny]}}]
  ParamKind: [{apiVersion: v1, kind: ConfigMap}]
  ParamRef: [{name: ~, parameterNotFoundAction: Deny}, {selector: ~, parameterNotFoundAction: Allow}]
  APIService: [{metadata: {name: v1.example.net}, spec: {group: example.net, version: v1, service: {name: ~, namespace: ~}}}]
  CustomResourceDefinition:
    - {metadata: {name: widgets.example.com}, spec: {group: example.com, scope: Namespaced}}
  CustomResourceDefinitionNames: [{plural: widgets, kind: Widget}]
  CustomResourceDefinitionVersion: [{name: v1, schema: &schema {openAPIV3Schema: {type: object, properties: {spec: {type: string}}}}},
    {name: v1, schema: *schema, deprecated: true, deprecationWarning: ~}]
  CustomResourceDefinitionStatus: [{storedVersions: [v1]}]
  CustomResourceColumnDefinition: [{type: string}]
  CustomResourceConversion: [{strategy: None}, {strategy: Webhook, webhook: {clientConfig: ~}}]
  CustomResourceSubresourceScale: [{specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas, labelSelectorPath: .status.a}]
  JSONSchemaProps:
    - {}
    - {type: object, properties: {a: {type: string}}, x-kubernetes-map-type: atomic}
    - {type: object, additionalProperties: {type: string}}
    - {type: object, x-kubernetes-preserve-unknown-fields: true}
    - {type: object, x-kubernetes-preserve-unknown-fields: true, x-kubernetes-embedded-resource: true}
    - {type: array, items: {type: string}, x-kubernetes-list-type: set}
    - {type: array, items: {type: object, required: [a], properties: {a: {type: string}}},
       x-kubernetes-list-type: map, x-kubernetes-list-map-keys: [a]}
    - {x-kubernetes-int-or-string: true}

  # Flow control
  FlowSchema: *spec
  FlowDistinguisherMethod: [{type: ByUser}]
  PolicyRulesWithSubjects: [{resourceRules: [{clusterScope: true}]}]
  flowcontrol.v1.Subject: [{kind: User, user: ~}, {kind: Group, group: ~}, {kind: ServiceAccount, serviceAccount: ~}, {kind: User, user: ~, group: ~}]
  FlowSchemaCondition: &condition [{type: ~}]
  PriorityLevelConfigurationCondition: *condition
  PriorityLevelConfiguration: [{spec: {type: Limited, limited: {limitResponse: ~}}}]
  LimitResponse: [{type: Reject}, {type: Queue, queuing: {handSize: 1}}]

  # Dynamic resource allocation
  resource.v1.ResourceClaim: [{spec: ~}]
  ResourceClaimSpec: [{devices: {requests: ~}}]
  ResourceClaimStatus: [{allocation: {devices: {results: ~}}}]
  DeviceSelector: [{cel: ~}]
  DeviceRequest: [{exactly: ~}, {firstAvailable: ~}, {exactly: ~, firstAvailable: ~}]
  DeviceClassConfiguration: &opaque [{opaque: ~}]
  DeviceClaimConfiguration: *opaque
  DeviceAllocationConfiguration: [{source: FromClaim, opaque: ~}]
  DeviceConstraint: [{matchAttribute: example.com/sample}, {distinctAttribute: example.com/sample}]
  DeviceToleration: *toleration
  DeviceAttribute: [{bool: ~}, {int: ~}, {string: ~}, {version: 1.0.0}, {bool: ~, int: ~}]
  ResourceSliceSpec: [{nodeName: ~}, {allNodes: ~}, {nodeSelector: ~}, {perDeviceNodeSelection: ~}]
  Device: [{}, {allowMultipleAllocations: true, capacity: ~}, &binding {bindingConditions: [a], bindingFailureConditions: [b]}]
  DeviceRequestAllocationResult: [{}, *binding]
  CapacityRequestPolicy: [{default: "1"}]

  # Other groups
  events.v1.Event: [{regarding: {namespace: event}, type: Normal, reportingController: ~, reportingInstance: ~, action: ~, reason: ~}]
  PodDisruptionBudgetSpec: [{}, {minAvailable: ~}, {maxUnavailable: ~}, {minAvailable: ~, maxUnavailable: ~}]
  TopologySelectorTerm: [{matchLabelExpressions: ~}]
  VolumeAttachmentSource: [{persistentVolumeName: ~}, {inlineVolumeSpec: {accessModes: *modes, csi: ~}}]
  VolumeAttributesClass: [{parameters: ~}]

# A key is `Type.field`, or a field of any type. Scalars also apply to the items of a list.
fields:
  apiVersion: [v1, a/b/c]
  finalizers: [example.com/sample, orphan, [example.com/sample], [orphan, foregroundDeletion]]
  status: ["True", "False"]
  ip: &ip [192.0.2.1, 192.0.2.2, "2001:db8::1", "2001:DB8:0::1", 192.0.2.01, "::ffff:192.0.2.1", 127.0.0.1, 0.0.0.0, 169.254.0.1]
  hostIP: *ip
  podIP: *ip
  nameservers: *ip
  externalIPs: *ip
  loadBalancerIP: *ip
  Endpoint.addresses: *ip
  cidr: &cidr [192.0.2.0/24, 198.51.100.0/24, "2001:db8::/64", "2001:DB8::/64", 192.0.2.1/24, 192.0.02.0/24, 192.0.2.0/33]
  cidrs: *cidr
  ips: *cidr
  podCIDR: *cidr
  podCIDRs: *cidr
  loadBalancerSourceRanges: *cidr
  except: [192.0.2.0/25, 192.0.2.0/24, 198.51.100.0/25, 192.0.2.1/25]
  host: &host [example.com, "*.example.com", "a.*.com", 192.0.2.1]
  hosts: *host
  hostname: [sample, 192.0.2.1]
  path: &path [sample, /sample, ../sample, ..sample]
  subPath: *path
  NFSVolumeSource.path: &absolute [/sample, /, /a/../b, /a//b, /A_b]
  HostPathVolumeSource.path: *absolute
  HTTPIngressPath.path: *absolute
  ServiceReference.path: *absolute
  nonResourceURLs: [/sample, "*", /a/*, /a*/b]
  LimitRangeSpec.limits: []
  limits: &resources [{cpu: "1"}, {memory: 100m}, {example.com/gpu: "1"}, {example.com/gpu: 500m}, {hugepages-2Mi: 2Mi}, {sample: "1"}]
  ResourceRequirements.requests: *resources
  hard: *resources
  used: *resources
  podFixed: *resources
  PodSpec.overhead: *resources
  LimitRangeItem.max: *resources
  LimitRangeItem.min: *resources
  LimitRangeItem.default: *resources
  defaultRequest: *resources
  maxLimitRequestRatio: *resources
  key: &label [sample, beta.kubernetes.io/os]
  topologyKey: *label
  PodSpec.nodeSelector: &labels [{sample: sample}, {beta.kubernetes.io/arch: amd64}]
  Scheduling.nodeSelector: *labels
  matchLabels: *labels
  matchLabelKeys: [another, sample]
  mismatchLabelKeys: [another, sample]
  initContainers: [[{name: init, image: "sample:1", restartPolicy: Always}], [{name: init, image: "sample:1"}]]
  restartPolicy: [Always, Never, OnFailure]
  image: ["sample:1", "sample:2", " sample"]
  serviceAccount: [default]
  serviceAccountName: [default]
  priorityClassName: [system-node-critical]
  priority: [0]
  preemptionPolicy: [PreemptLowerPriority]
  mountPropagation: [None]
  fieldPath: [metadata.name, "metadata.labels['a']", metadata.labels, spec.nodeName, status.podIPs]
  PodOS.name: [linux, windows]
  seLinuxChangePolicy: [Recursive, MountOption]
  expirationSeconds: [3600, 599, 4294967297]
  Secret.type: [Opaque, kubernetes.io/tls, kubernetes.io/basic-auth, kubernetes.io/dockerconfigjson, kubernetes.io/service-account-token]
  persistentVolumeReclaimPolicy: [Retain]
  ipFamilyPolicy: [SingleStack]
  ipMode: [VIP, Proxy]
  trafficDistribution: [PreferSameZone, PreferSameNode, PreferClose]
  whenDeleted: [Delete, Retain]
  whenScaled: [Delete, Retain]
  schedule: ["* * * * *", "@hourly", "@every 1h", "60 * * * *", "TZ=UTC * * * * *", "* * * * * *"]
  timeZone: [Etc/UTC, Local]
  managedBy: [example.com/sample]
  succeededIndexes: &indexes ["0", 0-1, "1,0", "5"]
  completedIndexes: *indexes
  failedIndexes: *indexes
  allocationMode: [ExactCount, All]
  reinvocationPolicy: [IfNeeded, Never]
  RuleWithOperations.scope: &scope [Cluster, Namespaced, "*"]
  NamedRuleWithOperations.scope: *scope
  matchingPrecedence: [500, 1]
  selectPolicy: [Max, Min, Disabled]
  signerName: [example.com/sample, kubernetes.io/legacy-unknown]
  url: ["https://127.0.0.1:1/", "http://127.0.0.1:1/", "https://a@127.0.0.1:1/?a#b"]
  admissionReviewVersions: [v1, v1beta1]
  conversionReviewVersions: [v1, v1beta1]
  verbs: [get, "*", [get], ["*", get]]
  apiGroups: [sample, [sample], ["*", sample]]
  expression: &condition_expression ["true", "false", "1", "1 + 'a' == 2"]
  rule: *condition_expression
  messageExpression: &text_expression ["'sample'", "1"]
  valueExpression: *text_expression
  ValidationRule.fieldPath: [.spec]
  Validation.reason: [Invalid, Forbidden, Unauthorized]
  ExpressionWarning.fieldRef: [spec]
  jsonPath: [.spec, .metadata.name]
  format: [date, int32]
  pattern: [a, (]
  extendedResourceName: [example.com/sample, kubernetes.io/sample]
  shareID: [00000000-0000-4000-8000-000000000000]
  fsGroupPolicy: [File, None]
  volumeLifecycleModes: [Persistent, Ephemeral]
  nodeAllocatableUpdatePeriodSeconds: [10]
  LeaseSpec.strategy: [OldestEmulationVersion]
  CertificateSigningRequestSpec.request: [LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlHUU1FUUNBUUF3RVRFUE1BMEdBMVVFQXd3R2MyRnRjR3hsTUNvd0JRWURLMlZ3QXlFQWorcS9aZGxWTHRMQQp5VDJRQXBsVXp0U2NIUnhSdHhDM0p2bVIyM1A1NEp1Z0FEQUZCZ01yWlhBRFFRQUpGS0lhbmk4cDd5dTRvRXkzCmMwemMrMUoxR3dVSGYwU3dLWTdRVWF0SGRXR0E4YWtOdStZZG9TbW5vRXpoVEcrY2w1SkJsRlNLdEdmWEp0RXQKOVVBSgotLS0tLUVORCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K]
  certificate: &certificate [LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCk1JSUJPRENCNjZBREFnRUNBaFJzOUdkUSszQzdCZkpCRTBlMDRCTXlwdVhaMHpBRkJnTXJaWEF3RVRFUE1BMEcKQTFVRUF3d0djMkZ0Y0d4bE1DQVhEVEkyTVRJeU9ERTVNRFl6T0ZvWUR6SXhNall4TWpBME1Ua3dOak00V2pBUgpNUTh3RFFZRFZRUUREQVp6WVcxd2JHVXdLakFGQmdNclpYQURJUUFUdUFYZW9DM2dQa3htbDVqQmFCOW5LZ1FqCnlVNWRyVlk4VG5nZG5XcjRkcU5UTUZFd0hRWURWUjBPQkJZRUZIa0pBNjZmQllOdW8rNEpobys3dXZxQXIwK1YKTUI4R0ExVWRJd1FZTUJhQUZIa0pBNjZmQllOdW8rNEpobys3dXZxQXIwK1ZNQThHQTFVZEV3RUIvd1FGTUFNQgpBZjh3QlFZREsyVndBMEVBdUgyRnVkRlR1akJ4Z0hCZ3h3MDlxNWdmK0JGVGNaQVJxaEszSGNsZGFramRjVmpJCkFyaGQ5SER0cmhQNnYxU3dJaGZjU25ZNFQ0ZS9XdWRFTllXZERnPT0KLS0tLS1FTkQgQ0VSVElGSUNBVEUtLS0tLQo=]
  caBundle: *certificate
