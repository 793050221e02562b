# Working clusters for the extreme-value test. Namespaced objects are created in `default`.
#
#   context:  objects that the scenario needs; they are not varied
#   subjects: objects whose fields are varied. A field is varied on its own if the object around it is given here. A string counts
#             as a field if it holds a number, a time, or a duration in seconds.
#   derived:  kinds that controllers create from the subjects; one object of each is varied too

common:
  context:
  - {apiVersion: podium.dev/v1, kind: Machine, metadata: {name: n1}, spec: {}, status: {room: [{bytes: 8589934592}]}}
  - {apiVersion: podium.dev/v1, kind: Machine, metadata: {name: n2}, spec: {}, status: {room: [{bytes: 8589934592}]}}
  - apiVersion: v1
    kind: Node
    metadata: {name: n1, labels: {kubernetes.io/hostname: n1}}
    status: &ready
      allocatable: {cpu: "4", memory: 8Gi, pods: "110", ephemeral-storage: 10Gi}
      capacity: {cpu: "4", memory: 8Gi}
      conditions: [{type: Ready, status: "True"}]
      images: [{names: ["web:v1"], sizeBytes: 100000000}]
  - {apiVersion: v1, kind: Node, metadata: {name: n2, labels: {kubernetes.io/hostname: n2}}, status: *ready}
  # Two billion replicas are valid; this keeps the controllers from creating them.
  - {apiVersion: v1, kind: ResourceQuota, metadata: {name: ceiling}, spec: {hard: {pods: "4", persistentvolumeclaims: "4"}}}

deployment:
  subjects:
  - apiVersion: apps/v1
    kind: Deployment
    metadata: {name: web, annotations: {podium.dev/roll-back: "true"}}
    spec:
      replicas: 2
      strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 1}}
      selector: &selector {matchLabels: {app: web}}
      template: &template
        metadata: {labels: {app: web}}
        spec: {containers: &containers [{name: main, image: "web:v1"}]}
  # The Deployment adopts this as an earlier revision.
  - apiVersion: apps/v1
    kind: ReplicaSet
    metadata:
      name: old
      labels: {app: web}
      annotations: {deployment.kubernetes.io/revision: "1", deployment.kubernetes.io/desired-replicas: "1", deployment.kubernetes.io/max-replicas: "2"}
    spec:
      selector: {matchLabels: {app: web, track: old}}
      template: {metadata: {labels: {app: web, track: old}}, spec: {containers: *containers}}

replication-controller:
  subjects:
  - {apiVersion: v1, kind: ReplicationController, metadata: {name: web}, spec: {replicas: 1, template: *template}}
  - {apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: minimum}, spec: {minAvailable: 1, selector: *selector}}
  - {apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: maximum}, spec: {maxUnavailable: 1, selector: *selector}}

stateful-set:
  subjects:
  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: web}
    spec:
      replicas: 1
      podManagementPolicy: Parallel
      ordinals: {start: 1}
      updateStrategy: {rollingUpdate: {partition: 0, maxUnavailable: 1}}
      selector: *selector
      template: *template
  derived: [ControllerRevision]

daemon-set:
  subjects:
  - apiVersion: apps/v1
    kind: DaemonSet
    metadata: {name: web}
    spec: {updateStrategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}, selector: *selector, template: *template}

indexed-job:
  subjects:
  - apiVersion: batch/v1
    kind: Job
    metadata: {name: work}
    spec:
      completionMode: Indexed
      completions: 3
      parallelism: 2
      backoffLimitPerIndex: 2
      successPolicy: {rules: [{succeededCount: 3}]}
      podFailurePolicy: {rules: [{action: FailIndex, onExitCodes: {operator: In, values: [42]}}]}
      template: &once {spec: {restartPolicy: Never, containers: *containers}}

cron-job:
  subjects:
  - {apiVersion: batch/v1, kind: Job, metadata: {name: work}, spec: {completions: 2, template: *once}}
  - apiVersion: batch/v1
    kind: CronJob
    metadata: {name: often, annotations: {podium.dev/last-missed: "2026-11-21T09:00:00Z"}}
    spec: {schedule: "* * * * *", concurrencyPolicy: Forbid, jobTemplate: {spec: {template: *once}}}

autoscaler:
  context:
  - &requesting
    apiVersion: apps/v1
    kind: ReplicaSet
    metadata: {name: web}
    spec:
      replicas: 2
      minReadySeconds: 1
      selector: *selector
      template:
        metadata: {labels: {app: web}}
        spec: {containers: [{name: main, image: "web:v1", resources: {requests: {cpu: 100m, memory: 1Mi}}}]}
  subjects:
  - apiVersion: autoscaling/v2
    kind: HorizontalPodAutoscaler
    metadata: {name: web}
    spec:
      scaleTargetRef: {apiVersion: apps/v1, kind: ReplicaSet, name: web}
      maxReplicas: 3
      metrics:
      - {type: Resource, resource: {name: memory, target: {type: Utilization, averageUtilization: 50}}}
      - {type: Pods, pods: {metric: {name: load}, target: {type: AverageValue, averageValue: "1"}}}
      - {type: External, external: {metric: {name: queue}, target: {type: Value, value: "1"}}}
      behavior:
        scaleUp: &rules {policies: [{type: Pods, value: 1, periodSeconds: 15}, {type: Percent, value: 50, periodSeconds: 15}]}
        scaleDown: *rules

running-pod:
  context:
  - &service {apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80}]}}
  subjects:
  - apiVersion: v1
    kind: Pod
    metadata:
      name: web
      labels: {app: web}
      annotations: {podium.dev/restart-delay-seconds: "1", podium.dev/restart-delay-max-seconds: "60"}
    spec:
      initContainers: [{name: sidecar, image: "web:v1", restartPolicy: Always, resources: {requests: {memory: 1Mi}}}]
      containers:
      - name: main
        image: web:v1
        ports: [{name: http, containerPort: 80}]
        resources: {requests: {cpu: 100m, memory: 1Mi}, limits: {ephemeral-storage: 1Gi}}
        livenessProbe: {httpGet: {port: 80}}
        readinessProbe: {grpc: {port: 80}}
        lifecycle: {preStop: {sleep: {seconds: 1}}}
      volumes: [{name: scratch, emptyDir: {sizeLimit: 1Mi}}]

orphaned-pod:
  subjects:
  - apiVersion: v1
    kind: Pod
    metadata: {name: orphan, finalizers: [example.com/hold]}
    spec: {nodeName: no-such-node, automountServiceAccountToken: false, containers: *containers}

scheduling:
  context: [*requesting]
  subjects:
  - {apiVersion: podium.dev/v1, kind: Machine, metadata: {name: n3}, spec: {}, status: {room: [{bytes: 1000}], storeKey: {number: 1}, phases: [{name: boot, durationMilliseconds: 1}]}}
  - apiVersion: v1
    kind: Node
    metadata: {name: n3, labels: {kubernetes.io/hostname: n3, rank: "1"}}
    spec: {taints: [{key: leaving, effect: NoExecute, timeAdded: "2026-11-21T10:00:00Z"}]}
    status: *ready
  - {apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 1000}
  - apiVersion: podium.dev/v1
    kind: SchedulerProfile
    metadata: {name: tuned}
    spec:
      weights: {resources: 5}
      extenders:
      - {name: gpus, clientConfig: {service: {namespace: default, name: gpus}}, prioritizeVerb: prioritize, weight: 2, httpTimeout: 5s, ignorable: true}
  - apiVersion: v1
    kind: Pod
    metadata: {name: picky, annotations: {controller.kubernetes.io/pod-deletion-cost: "1"}}
    spec:
      schedulerName: tuned
      priorityClassName: high
      automountServiceAccountToken: false
      containers: *containers
      tolerations: [{operator: Exists, effect: NoExecute, tolerationSeconds: 100000}]
      topologySpreadConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule, labelSelector: *selector}]
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 1, preference: {matchExpressions: [{key: rank, operator: Gt, values: ["0"]}]}}]

limits:
  subjects:
  - {apiVersion: v1, kind: ResourceQuota, metadata: {name: memory}, spec: {hard: {requests.memory: 1Gi}}}
  - apiVersion: v1
    kind: LimitRange
    metadata: {name: memory}
    spec:
      limits: [{type: Container, max: {memory: 1Gi}, min: {memory: 1Mi}, default: {memory: 4Mi}, defaultRequest: {memory: 2Mi}, maxLimitRequestRatio: {memory: "4"}}]
  - {apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: heavy}, handler: runc, overhead: {podFixed: {memory: 1Mi}}}
  - apiVersion: apps/v1
    kind: ReplicaSet
    metadata: {name: web}
    spec: {selector: *selector, template: {metadata: {labels: {app: web}}, spec: {runtimeClassName: heavy, containers: *containers}}}

storage:
  subjects:
  - {apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: single}, provisioner: local.podium.dev, allowVolumeExpansion: true}
  - {apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: mirrored}, provisioner: replicated.podium.dev, parameters: {copies: "2", rebuildAfterSeconds: "60"}}
  - {apiVersion: v1, kind: PersistentVolume, metadata: {name: fixed}, spec: {storageClassName: single, capacity: {storage: 1Gi}, accessModes: [ReadWriteMany], nfs: {server: 192.0.2.9, path: /}}}
  - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: bound}, spec: {storageClassName: single, accessModes: [ReadWriteMany], resources: &size {requests: {storage: 64Mi}}}}
  - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: single}, spec: {storageClassName: single, accessModes: [ReadWriteOnce], resources: *size}}
  - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: mirrored}, spec: {storageClassName: mirrored, accessModes: [ReadWriteOnce], resources: *size}}
  - {apiVersion: storage.k8s.io/v1, kind: CSIDriver, metadata: {name: csi.example.com}, spec: {tokenRequests: [{audience: driver}]}}
  - {apiVersion: storage.k8s.io/v1, kind: CSINode, metadata: {name: n1}, spec: {drivers: [{name: csi.example.com, nodeID: n1, allocatable: {count: 1}}]}}
  - {apiVersion: storage.k8s.io/v1, kind: CSIStorageCapacity, metadata: {name: free}, storageClassName: single, capacity: 1Gi}
  derived: [Allotment, ReplicatedVolume]

services:
  context: [*requesting]
  subjects:
  - {apiVersion: podium.dev/v1, kind: AddressPool, metadata: {name: pool}, spec: {addresses: [203.0.113.0/24]}}
  - {apiVersion: podium.dev/v1, kind: BGPPeer, metadata: {name: rack}, spec: {address: 192.0.2.254, peerASN: 64512, localASN: 64513}}
  - {apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: LoadBalancer, sessionAffinity: ClientIP, selector: {app: web}, ports: [{port: 80}]}}
  - {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web}, spec: {podSelector: {}, ingress: [{ports: [{port: 80}]}]}}
  derived: [Endpoints, EndpointSlice, PodRoster]

shipped-crds:
  context: [*service]
  subjects:
  - {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web}, spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}}
  - {apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: web}, spec: {gatewayClassName: podium, listeners: [{name: http, protocol: HTTP, port: 80}]}}
  - apiVersion: gateway.networking.k8s.io/v1
    kind: HTTPRoute
    metadata: {name: web}
    spec: {parentRefs: [{name: web}], rules: [{timeouts: {request: 10s, backendRequest: 5s}, backendRefs: [{name: web, port: 80}]}]}
  - apiVersion: podium.dev/v1
    kind: AccessPolicy
    metadata: {name: web}
    spec: {targetRefs: [{kind: HTTPRoute, name: web}], allowedSources: [192.0.2.0/24], forwardAuth: {url: "http://web/auth"}}
  - {apiVersion: gateway.networking.k8s.io/v1, kind: GRPCRoute, metadata: {name: web}, spec: {parentRefs: [{name: web}], rules: [{backendRefs: [{name: web, port: 80}]}]}}
  - {apiVersion: gateway.networking.k8s.io/v1, kind: TLSRoute, metadata: {name: web}, spec: {parentRefs: [{name: web}], hostnames: [web.example.com], rules: [{backendRefs: [{name: web, port: 80}]}]}}
  - apiVersion: snapshot.storage.k8s.io/v1
    kind: VolumeSnapshotContent
    metadata: {name: saved}
    spec: {deletionPolicy: Retain, driver: csi.example.com, source: {snapshotHandle: saved}, volumeSnapshotRef: {namespace: default, name: saved}}
    status: {readyToUse: true, creationTime: 1, restoreSize: 1}
  - {apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshot, metadata: {name: saved}, spec: {source: {volumeSnapshotContentName: saved}}}

administration:
  subjects:
  - {apiVersion: v1, kind: Namespace, metadata: {name: tenant, annotations: {podium.dev/weight: "1"}}}
  - {apiVersion: v1, kind: ServiceAccount, metadata: {name: robot}}
  - {apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: lock}, spec: {holderIdentity: robot}}
  - {apiVersion: v1, kind: Event, metadata: {name: seen}, type: Warning, reason: Failed, involvedObject: {kind: Pod, namespace: default, name: web}, series: {count: 2}}
  - {apiVersion: podium.dev/v1, kind: AuditLog, metadata: {name: cluster}, spec: {file: {}, policy: {rules: [{level: Metadata}]}}}
  - {apiVersion: podium.dev/v1, kind: TelemetryExport, metadata: {name: cluster}, spec: {otlp: {endpoint: "http://192.0.2.9:4318", traces: {samplingRatePerMillion: 1}}}}
  - {apiVersion: podium.dev/v1, kind: JoinToken, metadata: {name: founding}, spec: {right: Worker}}
  - apiVersion: podium.dev/v1
    kind: BackupPlan
    metadata: {name: cluster}
    spec: {schedule: "0 3 * * *", s3: {endpoint: "https://192.0.2.9", bucket: backups, secretName: bucket}}
    status: {backup: {generation: 1}}
  - apiVersion: podium.dev/v1
    kind: ClusterUpgrade
    metadata: {name: cluster}
    spec: {channel: {url: "https://192.0.2.9/stable"}}
  - apiVersion: flowcontrol.apiserver.k8s.io/v1
    kind: PriorityLevelConfiguration
    metadata: {name: batch}
    spec: {type: Limited, limited: {limitResponse: {type: Queue, queuing: {}}}}
  - {apiVersion: flowcontrol.apiserver.k8s.io/v1, kind: FlowSchema, metadata: {name: batch}, spec: {priorityLevelConfiguration: {name: batch}}}
  - apiVersion: apiextensions.k8s.io/v1
    kind: CustomResourceDefinition
    metadata: {name: widgets.example.com}
    spec:
      group: example.com
      scope: Namespaced
      names: {plural: widgets, kind: Widget}
      versions:
      - name: v1
        served: true
        storage: true
        schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer, default: 4}}}}

planned-work:
  subjects:
  - {apiVersion: podium.dev/v1, kind: MachineOperation, metadata: {name: reboot}, spec: {action: Reboot, machines: [n2], timeoutSeconds: 600}}

extensions:
  subjects:
  - {apiVersion: v1, kind: PodTemplate, metadata: {name: web}, template: *template}
  - apiVersion: admissionregistration.k8s.io/v1
    kind: ValidatingWebhookConfiguration
    metadata: {name: hook}
    webhooks: &webhooks [{name: hook.example.com, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {service: {namespace: default, name: hook}}}]
  - {apiVersion: admissionregistration.k8s.io/v1, kind: MutatingWebhookConfiguration, metadata: {name: hook}, webhooks: *webhooks}
  - apiVersion: apiregistration.k8s.io/v1
    kind: APIService
    metadata: {name: v1.example.com}
    spec: {group: example.com, version: v1, groupPriorityMinimum: 1, versionPriority: 1, service: {namespace: default, name: hook}}
  - apiVersion: storage.k8s.io/v1
    kind: VolumeAttachment
    metadata: {name: attached, finalizers: [example.com/hold]}
    spec: {attacher: csi.example.com, nodeName: n1, source: {persistentVolumeName: fixed}}
    status: {attached: false, attachError: {message: busy}}
