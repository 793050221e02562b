//! The objects that every cluster has before anybody asks: four namespaces, two priority classes, the default roles with their
//! bindings, flow schemas with their levels, the range of Services' addresses, and the Service through which pods reach the API, with its
//! endpoints in both forms. Made through the pipeline like everything else; what is there already stays, and roles get what this
//! version adds to them.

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
/// A binding to another role has to go before there is the right one; what somebody else changes meanwhile is looked at once more.
const ROLE_ROUNDS: usize = 3;

/// Makes what is missing, and makes the endpoints name exactly the given servers (its former ones are forgotten).
///
/// Call it when this member begins to lead, and when the addresses change. Doing it again changes nothing.
///
/// # Errors
/// Of the store; then call it again.
pub async fn ensure(pipeline: &Pipeline, servers: &[IpAddr], port: u16) -> Result<(), Status> {
    let pipeline = &pipeline.unhindered();
    for name in namespace::ALL {
        let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        create(pipeline, &ObjectKey::of_namespace(name), object).await?;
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
    // The Service has the cluster's first family alone.
    let servers: Vec<IpAddr> = servers.iter().copied().filter(IpAddr::is_ipv4).collect();
    match ensure_service(pipeline, &servers, port).await {
        // Whoever may edit its namespace can stand in its way, and must not keep the cluster from being led by that.
        Err(status) if matches!(status.code, 403 | 422) => {
            tracing::error!("pods may not reach the API: {}", status.message);
            Ok(())
        }
        done => done,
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

/// Makes the default roles and bindings, or completes them.
async fn ensure_roles(pipeline: &Pipeline) -> Result<(), Status> {
    for _ in 0..ROLE_ROUNDS {
        let state = pipeline.store().read().await.map_err(|error| Status::from_store(&error))?;
        let steps = defaults::reconcile(&state);
        if steps.is_empty() {
            return Ok(());
        }
        for made in step_executor::make_all(pipeline, &user(), steps).await {
            match made {
                Ok(_) => {}
                // Somebody else was faster.
                Err(status)
                    if ["AlreadyExists", "Conflict", "NotFound"].contains(&status.reason) => {}
                Err(status) => return Err(status),
            }
        }
    }
    Ok(())
}

/// Makes the flow schemas and priority levels that are missing. A cluster serves without them, so nothing here keeps it from being led.
async fn ensure_flows(pipeline: &Pipeline) {
    let state = pipeline.store().local();
    let missing =
        builtin::objects().into_iter().filter(|(key, _)| state.get(&key.storage_key()).is_none());
    let steps =
        missing.map(|(key, object)| Step::Create { resource: key.resource, object }).collect();
    for made in step_executor::make_all(pipeline, &user(), steps).await {
        if let Some(status) = made.err().filter(|status| status.reason != "AlreadyExists") {
            tracing::warn!("a flow schema or its level is missing: {}", status.message);
        }
    }
}

fn user() -> User {
    User::system("bootstrap")
}

/// Whether it was made now.
async fn create(pipeline: &Pipeline, key: &ObjectKey, object: Value) -> Result<bool, Status> {
    let collection = Target { name: "", ..pipeline.target(key)? };
    match pipeline.create(&user(), &collection, object.into(), &WriteOptions::default()).await {
        Ok(_) => Ok(true),
        Err(status) if status.reason == "AlreadyExists" => Ok(false),
        Err(status) => Err(status),
    }
}

/// Makes it, or makes what is there like it.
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
