//! The list of built-in kinds, in discovery order. This is their only registration; the build script also reads it to
//! derive their schemas.
//!
//! Each line gives the resource's constant, the module that defines the kind, and its k8s-openapi types. Types that
//! appear only in requests and responses come first. `with` names a module of types shared by a group's kinds.

kinds! {
    travelling {
        authentication::v1::TokenRequest;
        autoscaling::v1::Scale;
        core::v1::Binding;
        policy::v1::Eviction;
        meta::v1::Condition;
        meta::v1::DeleteOptions;
        meta::v1::Status;
    }
    core {
        COMPONENT_STATUSES = component_status: core::v1::ComponentStatus;
        CONFIG_MAPS = config_map: core::v1::ConfigMap;
        ENDPOINTS = endpoints: core::v1::Endpoints;
        EVENTS = event: core::v1::Event, events::v1::Event;
        LIMIT_RANGES = limit_range: core::v1::LimitRange;
        NAMESPACES = namespace: core::v1::Namespace;
        NODES = node: core::v1::Node;
        PERSISTENT_VOLUME_CLAIMS = persistent_volume_claim: core::v1::PersistentVolumeClaim;
        PERSISTENT_VOLUMES = persistent_volume: core::v1::PersistentVolume;
        PODS = pod: core::v1::Pod;
        POD_TEMPLATES = pod_template: core::v1::PodTemplate;
        REPLICATION_CONTROLLERS = replication_controller: core::v1::ReplicationController;
        RESOURCE_QUOTAS = resource_quota: core::v1::ResourceQuota;
        SECRETS = secret: core::v1::Secret;
        SERVICE_ACCOUNTS = service_account: core::v1::ServiceAccount;
        SERVICES = service: core::v1::Service;
    }
    apps {
        CONTROLLER_REVISIONS = controller_revision: apps::v1::ControllerRevision;
        DAEMON_SETS = daemon_set: apps::v1::DaemonSet;
        DEPLOYMENTS = deployment: apps::v1::Deployment;
        REPLICA_SETS = replica_set: apps::v1::ReplicaSet;
        STATEFUL_SETS = stateful_set: apps::v1::StatefulSet;
    }
    autoscaling with metric_query {
        HORIZONTAL_POD_AUTOSCALERS = horizontal_pod_autoscaler: autoscaling::v2::HorizontalPodAutoscaler, autoscaling::v1::HorizontalPodAutoscaler;
    }
    batch {
        CRON_JOBS = cron_job: batch::v1::CronJob;
        JOBS = job: batch::v1::Job;
    }
    networking {
        INGRESS_CLASSES = ingress_class: networking::v1::IngressClass;
        INGRESSES = ingress: networking::v1::Ingress;
        IP_ADDRESSES = ip_address: networking::v1::IPAddress;
        NETWORK_POLICIES = network_policy: networking::v1::NetworkPolicy;
        SERVICE_CIDRS = service_cidr: networking::v1::ServiceCIDR;
    }
    policy {
        POD_DISRUPTION_BUDGETS = pod_disruption_budget: policy::v1::PodDisruptionBudget;
    }
    scheduling {
        PRIORITY_CLASSES = priority_class: scheduling::v1::PriorityClass;
    }
    coordination {
        LEASES = lease: coordination::v1::Lease;
    }
    authentication {
        SELF_SUBJECT_REVIEWS = self_subject_review: authentication::v1::SelfSubjectReview;
        TOKEN_REVIEWS = token_review: authentication::v1::TokenReview;
    }
    authorization {
        SELF_SUBJECT_ACCESS_REVIEWS = self_subject_access_review: authorization::v1::SelfSubjectAccessReview;
        SELF_SUBJECT_RULES_REVIEWS = self_subject_rules_review: authorization::v1::SelfSubjectRulesReview;
        SUBJECT_ACCESS_REVIEWS = subject_access_review: authorization::v1::SubjectAccessReview;
        LOCAL_SUBJECT_ACCESS_REVIEWS = local_subject_access_review: authorization::v1::LocalSubjectAccessReview;
    }
    rbac with rule {
        CLUSTER_ROLES = cluster_role: rbac::v1::ClusterRole;
        CLUSTER_ROLE_BINDINGS = cluster_role_binding: rbac::v1::ClusterRoleBinding;
        ROLES = role: rbac::v1::Role;
        ROLE_BINDINGS = role_binding: rbac::v1::RoleBinding;
    }
    certificates with pem {
        CERTIFICATE_SIGNING_REQUESTS = certificate_signing_request: certificates::v1::CertificateSigningRequest;
        CLUSTER_TRUST_BUNDLES = cluster_trust_bundle: certificates::v1::ClusterTrustBundle;
        POD_CERTIFICATE_REQUESTS = pod_certificate_request: certificates::v1::PodCertificateRequest;
    }
    admissionregistration with matching {
        MUTATING_ADMISSION_POLICIES = mutating_admission_policy: admissionregistration::v1::MutatingAdmissionPolicy;
        MUTATING_ADMISSION_POLICY_BINDINGS = mutating_admission_policy_binding: admissionregistration::v1::MutatingAdmissionPolicyBinding;
        MUTATING_WEBHOOK_CONFIGURATIONS = mutating_webhook_configuration: admissionregistration::v1::MutatingWebhookConfiguration;
        VALIDATING_ADMISSION_POLICIES = validating_admission_policy: admissionregistration::v1::ValidatingAdmissionPolicy;
        VALIDATING_ADMISSION_POLICY_BINDINGS = validating_admission_policy_binding: admissionregistration::v1::ValidatingAdmissionPolicyBinding;
        VALIDATING_WEBHOOK_CONFIGURATIONS = validating_webhook_configuration: admissionregistration::v1::ValidatingWebhookConfiguration;
    }
    apiextensions {
        CUSTOM_RESOURCE_DEFINITIONS = custom_resource_definition: apiextensions::v1::CustomResourceDefinition;
    }
    discovery {
        ENDPOINT_SLICES = endpoint_slice: discovery::v1::EndpointSlice;
    }
    flowcontrol with builtin {
        FLOW_SCHEMAS = flow_schema: flowcontrol::v1::FlowSchema;
        PRIORITY_LEVELS = priority_level: flowcontrol::v1::PriorityLevelConfiguration;
    }
    node {
        RUNTIME_CLASSES = runtime_class: node::v1::RuntimeClass;
    }
    resource {
        DEVICE_CLASSES = device_class: resource::v1::DeviceClass;
        RESOURCE_CLAIMS = resource_claim: resource::v1::ResourceClaim;
        RESOURCE_CLAIM_TEMPLATES = resource_claim_template: resource::v1::ResourceClaimTemplate;
        RESOURCE_SLICES = resource_slice: resource::v1::ResourceSlice;
    }
    storage {
        CSI_DRIVERS = csi_driver: storage::v1::CSIDriver;
        CSI_NODES = csi_node: storage::v1::CSINode;
        CSI_STORAGE_CAPACITIES = csi_storage_capacity: storage::v1::CSIStorageCapacity;
        STORAGE_CLASSES = storage_class: storage::v1::StorageClass;
        VOLUME_ATTACHMENTS = volume_attachment: storage::v1::VolumeAttachment;
        VOLUME_ATTRIBUTES_CLASSES = volume_attributes_class: storage::v1::VolumeAttributesClass;
    }
    apiregistration {
        API_SERVICES = api_service: k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
    }
    metrics with summary {
        NODE_METRICS = node_metrics;
        POD_METRICS = pod_metrics;
    }
    podium with os {
        ACCESS_POLICIES = access_policy;
        ADDRESS_POOLS = address_pool;
        ANNOUNCEMENTS = announcement;
        ALLOTMENTS = allotment;
        AUDIT_LOGS = audit_log;
        BACKUP_PLANS = backup_plan;
        BGP_PEERS = bgp_peer;
        CLUSTER_UPGRADES = cluster_upgrade;
        IDENTITY_PROVIDERS = identity_provider;
        JOIN_TOKENS = join_token;
        MACHINES = machine;
        MACHINE_CONFIG_PATCHES = machine_config_patch;
        MACHINE_OPERATIONS = machine_operation;
        PEOPLE = person;
        POD_NETWORKS = pod_network;
        POD_ROSTERS = pod_roster;
        REPLICATED_VOLUMES = replicated_volume;
        SCHEDULER_PROFILES = scheduler_profile;
        STUB_DOMAINS = stub_domain;
        TELEMETRY_EXPORTS = telemetry_export;
        TROUBLES = trouble;
    }
}
