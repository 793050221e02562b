//! Bootstrap controller. Creates the default objects: four namespaces, two PriorityClasses, RBAC roles and bindings,
//! FlowSchemas and priority levels, the ServiceCIDR, and the `kubernetes` Service with its Endpoints and EndpointSlice.
//!
//! All writes go through the pipeline. Existing objects are kept, and roles gain the rules that this release adds.

use std::net::IpAddr;

use podium_types::kind::resources;
use podium_types::kinds::core::endpoints;
use podium_types::kinds::flowcontrol::builtin;
use podium_types::kinds::networking::service_cidr;
use podium_types::kinds::scheduling::priority_class::SYSTEM;
use podium_types::{ObjectKey, Step, namespace};
use serde_json::{Value, json};

use crate::authentication::User;
use crate::authorization::rbac::defaults;
use crate::pipeline::{Pipeline, Target, WriteOptions};
use crate::status::Status;
use crate::step_executor;

const SERVICE: &str = "kubernetes";
const DNS_SERVICE: &str = "kube-dns";
/// Number of passes over the default RBAC objects: one deletes a binding with the wrong role, one recreates it, and one
/// is a retry after concurrent changes.
const ROLE_ROUNDS: usize = 3;

/// Creates missing objects and sets the API endpoints to exactly `servers`. Idempotent.
///
/// Call this on becoming leader and when the addresses change.
///
/// # Errors
/// Returns store errors. The caller should retry.
pub async fn ensure(pipeline: &Pipeline, servers: &[IpAddr], port: u16) -> Result<(), Status> {
    let pipeline = &pipeline.without_dynamic_admission();
    for name in namespace::ALL {
        ensure_namespace(pipeline, name).await?;
    }
    for (name, value) in SYSTEM {
        let key = ObjectKey::new(resources::PRIORITY_CLASSES, "", name);
        let object = json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name},
            "value": value, "description": "Used for pods that the cluster needs.",
        });
        create(pipeline, &key, object).await?;
    }
    ensure_roles(pipeline).await?;
    ensure_flows(pipeline).await;
    let key = ObjectKey::new(resources::SERVICE_CIDRS, "", service_cidr::DEFAULT);
    let range = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
        "metadata": {"name": service_cidr::DEFAULT},
        "spec": {"cidrs": [pipeline.config().service_cidr.to_string()]},
    });
    create(pipeline, &key, range).await?;
    // The Service uses only the cluster's primary IP family.
    let servers: Vec<IpAddr> = servers.iter().copied().filter(IpAddr::is_ipv4).collect();
    match ensure_service(pipeline, &servers, port).await {
        // A user who can edit the namespace can block this write. That must not stop the leader from starting.
        Err(status) if matches!(status.code, 403 | 422) => {
            tracing::error!(
                "cannot reconcile the kubernetes Service, so pods may not reach the API: {}",
                status.message
            );
            Ok(())
        }
        result => result,
    }
}

async fn ensure_service(pipeline: &Pipeline, servers: &[IpAddr], port: u16) -> Result<(), Status> {
    let key = ObjectKey::new(resources::SERVICES, namespace::DEFAULT, SERVICE);
    create(pipeline, &key, service(pipeline, port)).await?;
    let key = ObjectKey::new(resources::ENDPOINT_SLICES, namespace::DEFAULT, SERVICE);
    put(pipeline, &key, endpoint_slice(servers, port)).await?;
    let key = ObjectKey::new(resources::ENDPOINTS, namespace::DEFAULT, SERVICE);
    put(pipeline, &key, endpoints::of_servers(SERVICE, labels(), servers, port)).await
}

/// Creates the `kube-dns` Service for the cluster DNS address, unless a Service has that name.
///
/// Every node serves the address itself, without NAT, so the address is also the only endpoint.
///
/// # Errors
/// Returns the error of a failed write. The caller should retry.
pub async fn ensure_dns_service(pipeline: &Pipeline) -> Result<(), Status> {
    let pipeline = &pipeline.without_dynamic_admission();
    let key = |resource| ObjectKey::new(resource, namespace::SYSTEM, DNS_SERVICE);
    let state = pipeline.store().read().await.map_err(|error| Status::from_store(&error))?;
    if state.get(&key(resources::SERVICES).storage_key()).is_some() {
        return Ok(());
    }
    let Some(address) = pipeline.config().reserved.first() else { return Ok(()) };
    // On the first boot, this can run before `ensure`.
    ensure_namespace(pipeline, namespace::SYSTEM).await?;
    let ports = json!([
        {"name": "dns", "port": 53, "protocol": "UDP"},
        {"name": "dns-tcp", "port": 53, "protocol": "TCP"},
    ]);
    let slice = json!({
        "metadata": {"name": DNS_SERVICE, "labels": {"kubernetes.io/service-name": DNS_SERVICE}},
        "addressType": "IPv4", "ports": ports,
        "endpoints": [{"addresses": [address], "conditions": {"ready": true}}],
    });
    put(pipeline, &key(resources::ENDPOINT_SLICES), slice).await?;
    let service = json!({
        "metadata": {"name": DNS_SERVICE, "labels": {"k8s-app": DNS_SERVICE}},
        "spec": {"clusterIP": address, "ports": ports},
    });
    create(pipeline, &key(resources::SERVICES), service).await.map(drop)
}

async fn ensure_namespace(pipeline: &Pipeline, name: &str) -> Result<(), Status> {
    let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
    create(pipeline, &ObjectKey::of_namespace(name), object).await.map(drop)
}

/// Creates or completes the default roles and bindings.
async fn ensure_roles(pipeline: &Pipeline) -> Result<(), Status> {
    for _ in 0..ROLE_ROUNDS {
        let state = pipeline.store().read().await.map_err(|error| Status::from_store(&error))?;
        let steps = defaults::reconcile(&state);
        if steps.is_empty() {
            return Ok(());
        }
        for result in step_executor::execute_all(pipeline, &user(), steps).await {
            match result {
                Ok(_) => {}
                // Lost a race with another writer.
                Err(status)
                    if ["AlreadyExists", "Conflict", "NotFound"].contains(&status.reason) => {}
                Err(status) => return Err(status),
            }
        }
    }
    Ok(())
}

/// Creates missing FlowSchemas and priority levels. Failures do not block the leader, since the API works without them.
async fn ensure_flows(pipeline: &Pipeline) {
    let state = pipeline.store().local();
    let missing =
        builtin::objects().into_iter().filter(|(key, _)| state.get(&key.storage_key()).is_none());
    let steps =
        missing.map(|(key, object)| Step::Create { resource: key.resource, object }).collect();
    for result in step_executor::execute_all(pipeline, &user(), steps).await {
        if let Some(status) = result.err().filter(|status| !status.is_already_exists()) {
            tracing::warn!(
                "cannot create a default FlowSchema or priority level: {}",
                status.message
            );
        }
    }
}

fn user() -> User {
    User::system("bootstrap")
}

/// Creates the object. Returns false if it already exists.
async fn create(pipeline: &Pipeline, key: &ObjectKey, object: Value) -> Result<bool, Status> {
    let collection = Target { name: "", ..pipeline.target(key)? };
    match pipeline.create(&user(), &collection, object.into(), &WriteOptions::default()).await {
        Ok(_) => Ok(true),
        Err(status) if status.is_already_exists() => Ok(false),
        Err(status) => Err(status),
    }
}

/// Creates or replaces the object.
async fn put(pipeline: &Pipeline, key: &ObjectKey, object: Value) -> Result<(), Status> {
    if !create(pipeline, key, object.clone()).await? {
        let target = pipeline.target(key)?;
        pipeline.update(&user(), &target, object.into(), &WriteOptions::default()).await?;
    }
    Ok(())
}

fn labels() -> Value {
    json!({"component": "apiserver", "provider": "kubernetes"})
}

fn service(pipeline: &Pipeline, port: u16) -> Value {
    let address = pipeline.config().service_cidr.first();
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": SERVICE, "namespace": "default", "labels": labels()},
        "spec": {
            "type": "ClusterIP", "clusterIP": address,
            "ports": [{"name": "https", "port": 443, "protocol": "TCP", "targetPort": port}],
        },
    })
}

fn endpoint_slice(servers: &[IpAddr], port: u16) -> Value {
    let mut labels = labels();
    labels["kubernetes.io/service-name"] = json!(SERVICE);
    let endpoint = |server: &IpAddr| json!({"addresses": [server], "conditions": {"ready": true}});
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": SERVICE, "namespace": "default", "labels": labels},
        "addressType": "IPv4",
        "endpoints": servers.iter().map(endpoint).collect::<Vec<_>>(),
        "ports": [{"name": "https", "port": port, "protocol": "TCP"}],
    })
}
