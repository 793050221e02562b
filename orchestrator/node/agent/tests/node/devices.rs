//! Device tests with a fake that is both a device plugin and a DRA driver, and with the devices of a machine config.

use std::convert::Infallible;
use std::fs;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use podium_agent::{Change, CharDevice, DeviceResource};
use podium_plugin_api::client::Service;
use podium_plugin_api::{decode, device_plugin, dra, encode, pod_resources, registration};
use podium_types::kind::resources;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

use super::fixture::{FakeState, Machine};
use super::pvcs::{delete, run, start, waiting_message_contains};

const GPU: &str = "example.com/gpu";
const PLUGIN: &str = "kubelet/device-plugins/gpu.sock";
const KUBELET: &str = "kubelet/device-plugins/kubelet.sock";

/// A fake plugin that records the names of the methods that were called.
#[derive(Clone, Default)]
struct Fake(Arc<Mutex<Vec<String>>>);

impl Fake {
    fn listen(machine: &Machine, socket: &str) -> Self {
        let (fake, socket) = (Self::default(), machine.path(socket));
        fs::create_dir_all(socket.parent().expect("a parent")).expect("a directory");
        let (listener, handle) = (UnixListener::bind(socket).expect("a socket"), fake.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let fake = fake.clone();
                let service = service_fn(move |request| fake.clone().serve(request));
                tokio::spawn(
                    Builder::new(TokioExecutor::new())
                        .serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        handle
    }

    async fn serve(
        self,
        request: hyper::Request<Incoming>,
    ) -> hyper::Result<hyper::Response<impl Body<Data = Bytes, Error = Infallible>>> {
        let method = request.uri().path().rsplit('/').next().expect("a method").to_owned();
        let response = respond(&method, &request.collect().await?.to_bytes()[5..]);
        let data =
            Frame::data([&[0, 0, 0, 0, response.len() as u8], &response[..]].concat().into());
        let mut trailers = hyper::HeaderMap::new();
        trailers.insert("grpc-status", 0.into());
        let frames =
            [data].into_iter().chain((method != "ListAndWatch").then(|| Frame::trailers(trailers)));
        self.0.lock().expect("a lock").push(method);
        Ok(hyper::Response::new(StreamBody::new(
            stream::iter(frames.map(Ok)).chain(stream::pending()),
        )))
    }

    fn calls(&self, method: &str) -> usize {
        self.0.lock().expect("a lock").iter().filter(|it| *it == method).count()
    }
}

fn respond(method: &str, request: &[u8]) -> Bytes {
    match method {
        "GetDevicePluginOptions" => encode(&device_plugin::DevicePluginOptions {
            pre_start_required: true,
            get_preferred_allocation_available: true,
            ..Default::default()
        }),
        "ListAndWatch" => {
            let devices =
                [("0", "Unhealthy"), ("1", "Healthy"), ("2", "Healthy")].map(|(id, health)| {
                    device_plugin::Device {
                        ID: id.into(),
                        health: health.into(),
                        ..Default::default()
                    }
                });
            encode(&device_plugin::ListAndWatchResponse {
                devices: devices.into(),
                ..Default::default()
            })
        }
        "GetPreferredAllocation" => {
            let mut response = device_plugin::PreferredAllocationResponse::new();
            response.container_responses.push(Default::default());
            response.container_responses[0].deviceIDs.push("2".into());
            encode(&response)
        }
        "Allocate" => {
            let request: device_plugin::AllocateRequest = decode(request).expect("a request");
            let mut response = device_plugin::AllocateResponse::new();
            response.container_responses.push(Default::default());
            response.container_responses[0]
                .envs
                .insert("GPU".into(), request.container_requests[0].devices_ids.concat());
            encode(&response)
        }
        "GetInfo" => encode(&registration::PluginInfo {
            type_: "DRAPlugin".into(),
            name: "example.com".into(),
            supported_versions: vec!["v1.DRAPlugin".into()],
            ..Default::default()
        }),
        "NodePrepareResources" => {
            let mut response = dra::NodePrepareResourcesResponse::new();
            let devices = ["x", "y"].map(|it| dra::Device {
                request_names: vec![it.into()],
                cdi_device_ids: vec![format!("{GPU}={it}")],
                ..Default::default()
            });
            let request: dra::NodePrepareResourcesRequest = decode(request).expect("a request");
            response.claims.entry(request.claims[0].uid.clone()).or_default().devices =
                devices.into();
            encode(&response)
        }
        "NodeUnprepareResources" => {
            let mut response = dra::NodeUnprepareResourcesResponse::new();
            response.claims.entry("shared".into()).or_default();
            encode(&response)
        }
        _ => Bytes::new(),
    }
}

fn service(machine: &Machine, socket: &str, name: &'static str) -> Service {
    Service { socket: machine.path(socket), name, timeout: Duration::from_secs(60) }
}

async fn register(machine: &Machine, resource: &str) -> Result<device_plugin::Empty, String> {
    let request = device_plugin::RegisterRequest {
        version: "v1beta1".into(),
        endpoint: "gpu.sock".into(),
        resource_name: resource.into(),
        ..Default::default()
    };
    service(machine, KUBELET, "v1beta1.Registration")
        .call("Register", request)
        .await
        .map_err(|error| error.to_string())
}

fn gpu_container(name: &str, count: u32) -> Value {
    json!({"name": name, "image": "redis:1", "resources": {"limits": {GPU: count.to_string()}}})
}

fn instance(machine: &Machine, uid: &str, container: &str) -> String {
    machine
        .shims
        .ids(&machine.shim_dir(uid))
        .into_iter()
        .filter(|it| it.starts_with(container))
        .max()
        .expect("an instance")
}

/// Returns the environment variable `GPU` of the newest instance of the container `c`.
fn gpu_of(machine: &Machine, uid: &str) -> String {
    let config = machine.shims.config(&machine.shim_dir(uid), &instance(machine, uid, "c"));
    config.env.into_iter().find(|(name, _)| name == "GPU").expect("a device").1
}

#[test]
fn device_assignments_are_exclusive_and_survive_a_restart() {
    let (machine, spec) = (Machine::new(), json!({"containers": [gpu_container("c", 1)]}));
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        let plugin = Fake::listen(&machine, PLUGIN);
        register(&machine, GPU).await.expect("registered");
        run(&machine, &agent, "a", spec.clone()).await;
        assert_eq!((&*gpu_of(&machine, "a"), plugin.calls("PreStartContainer")), ("2", 1));
        let facts = agent.node_info().await;
        assert_eq!((&*facts.capacity[GPU], &*facts.allocatable[GPU]), ("3", "2"));
    });
    drop(runtime);
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        assert_eq!(agent.node_info().await.allocatable[GPU], "0");
        let lister =
            service(&machine, "kubelet/pod-resources/kubelet.sock", "v1.PodResourcesLister");
        let list: pod_resources::ListPodResourcesResponse = lister
            .call("List", pod_resources::ListPodResourcesRequest::new())
            .await
            .expect("a list");
        assert_eq!(list.pod_resources[0].containers[0].devices[0].device_ids, ["2"]);
        agent.take(Change::Pod(machine.create("b", spec.clone()))).await;
        machine
            .wait("no plugin", |it| waiting_message_contains(it, "b", "plugin is not running"))
            .await;
        let plugin = Fake::listen(&machine, PLUGIN);
        register(&machine, GPU).await.expect("registered");
        machine.wait_running("b", "c", 0).await;
        assert_eq!((&*gpu_of(&machine, "b"), plugin.calls("Allocate")), ("1", 1));
        agent.take(Change::Pod(machine.create("d", spec))).await;
        machine.wait("no device", |it| waiting_message_contains(it, "d", "available 0")).await;
        delete(&machine, &agent, "a").await;
        machine.wait_running("d", "c", 0).await;
        assert_eq!(gpu_of(&machine, "d"), "2");
    });
    runtime.shutdown_background();
}

#[test]
fn container_reuses_the_devices_of_an_init_container() {
    let machine = Machine::new();
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        Fake::listen(&machine, PLUGIN);
        register(&machine, GPU).await.expect("registered");
        let spec = json!({"initContainers": [gpu_container("i", 2)], "containers": [gpu_container("c", 2)]});
        agent.take(Change::Pod(machine.create("a", spec))).await;
        let started = |it: &FakeState| it.status("a")?.init_container_statuses.as_ref()?.first()?.started;
machine.wait("the init container", |it| started(it) == Some(true)).await;
        machine.shims.exit(&machine.shim_dir("a"), &instance(&machine, "a", "i"), 0);
        machine.wait_running("a", "c", 0).await;
        assert_eq!(gpu_of(&machine, "a"), "12");
    });
    runtime.shutdown_background();
}

#[test]
fn registration_error_is_escaped_and_truncated() {
    let machine = Machine::new();
    let (runtime, _agent) = start(&machine);
    let error = runtime
        .block_on(register(&machine, &format!("ä%20{}", "x".repeat(4000))))
        .expect_err("rejected");
    assert!(
        error.contains("InvalidArgument desc = resource_name: \"ä%20x") && error.len() < 800,
        "{error}"
    );
    runtime.shutdown_background();
}

#[test]
fn grpc_server_accepts_a_socket_path_as_authority() {
    let frame = |kind, flags, stream, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream], payload].concat()
    };
    let (headers, reset, settings) = (1, 3, 4);
    let machine = Machine::new();
    let (runtime, _agent) = start(&machine);
    runtime.block_on(async {
        let mut stream = UnixStream::connect(machine.path(KUBELET)).await.expect("a connection");
        // The HPACK block has POST, http, the path / and a literal authority.
        let request = frame(headers, 5, 1, b"\x83\x86\x84\x41\x07/a.sock");
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        stream
            .write_all(&[preface, frame(settings, 0, 0, &[]), request].concat())
            .await
            .expect("sent");
        let mut head = [0; 9];
        while ![headers, reset].contains(&head[3]) {
            stream.read_exact(&mut head).await.expect("a frame");
            stream.read_exact(&mut vec![0; head[2].into()]).await.expect("a payload");
        }
        assert_eq!(head[3], headers);
    });
    runtime.shutdown_background();
}

#[test]
fn shared_claim_is_unprepared_after_its_last_pod() {
    let machine = Machine::new();
    let spec = |request: &str| {
        json!({"resourceClaims": [{"name": "e", "resourceClaimName": "shared"}],
        "containers": [{"name": "c", "image": "redis:1", "resources": {"claims": [{"name": "e", "request": request}]}}]})
    };
    machine.storage.change(resources::RESOURCE_CLAIMS, "shared", |claim| {
        claim["status"] = json!({"reservedFor": [{"uid": "a"}, {"uid": "b"}],
            "allocation": {"devices": {"results": [{"driver": "example.com"}]}}});
    });
    let devices =
        ["x", "y"].map(|it| json!({"name": it, "containerEdits": {"env": [format!("GPU={it}")]}}));
    fs::create_dir(machine.path("cdi")).expect("a directory");
    fs::write(machine.path("cdi/gpu.json"), json!({"kind": GPU, "devices": devices}).to_string())
        .expect("a spec");
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        Fake::listen(&machine, "kubelet/plugins_registry/old/dra.sock");
        run(&machine, &agent, "a", spec("x")).await;
        run(&machine, &agent, "b", spec("y")).await;
        assert_eq!([gpu_of(&machine, "a"), gpu_of(&machine, "b")], ["x", "y"]);
        agent.take(Change::Pod(machine.create("d", spec("x")))).await;
        machine
            .wait("no reservation", |it| waiting_message_contains(it, "d", "reserved for this pod"))
            .await;
    });
    drop(runtime);
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        let driver = Fake::listen(&machine, "kubelet/plugins_registry/dra.sock");
        delete(&machine, &agent, "a").await;
        assert_eq!(driver.calls("NodeUnprepareResources"), 0);
        delete(&machine, &agent, "b").await;
        assert_eq!(
            (driver.calls("NodePrepareResources"), driver.calls("NodeUnprepareResources")),
            (0, 1)
        );
    });
    runtime.shutdown_background();
}

#[test]
fn recreated_claim_waits_until_its_predecessor_is_unprepared() {
    let machine = Machine::new();
    let spec = json!({"resourceClaims": [{"name": "e", "resourceClaimName": "shared"}],
        "containers": [{"name": "c", "image": "redis:1"}]});
    machine.storage.change(resources::RESOURCE_CLAIMS, "shared", |claim| {
        claim["status"] = json!({"reservedFor": [{"uid": "a"}, {"uid": "b"}],
            "allocation": {"devices": {"results": [{"driver": "example.com"}]}}});
    });
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        Fake::listen(&machine, "kubelet/plugins_registry/old/dra.sock");
        run(&machine, &agent, "a", spec.clone()).await;
    });
    drop(runtime);
    machine.storage.change(resources::RESOURCE_CLAIMS, "shared", |claim| {
        claim["metadata"]["uid"] = json!("recreated");
    });
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        let driver = Fake::listen(&machine, "kubelet/plugins_registry/dra.sock");
        agent.take(Change::Pod(machine.create("b", spec))).await;
        let reason =
            "old ResourceClaim with same name shared and different UID shared still exists";
        machine.wait("the reason", |known| waiting_message_contains(known, "b", reason)).await;
        assert_eq!(driver.calls("NodePrepareResources"), 0);
        delete(&machine, &agent, "a").await;
        machine.wait_running("b", "c", 0).await;
    });
    runtime.shutdown_background();
}

/// Builds the configured resource. Each device has one node, whose minor number is its key.
fn configure(shares: u32, minors: &[u32]) -> Vec<DeviceResource> {
    let build_device = |minor: &u32| {
        let node = CharDevice { path: format!("/dev/gpu{minor}"), major: 226, minor: *minor };
        (minor.to_string(), vec![node])
    };
    let devices = minors.iter().map(build_device).collect();
    vec![DeviceResource { name: GPU.to_owned(), shares, container_path: None, devices }]
}

/// Lists the minor numbers of the configured devices in the container `c`.
fn list_minors(machine: &Machine, uid: &str) -> Vec<u32> {
    let devices = machine.shims.list_devices(&machine.shim_dir(uid), &instance(machine, uid, "c"));
    devices.into_iter().map(|device| device.minor).collect()
}

#[test]
fn configured_devices_are_shared_and_counted() {
    let (machine, spec) = (Machine::new(), json!({"containers": [gpu_container("c", 1)]}));
    machine.known(|known| known.device_resources = configure(2, &[0, 1]));
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        assert_eq!(agent.node_info().await.allocatable[GPU], "4");
        for (uid, minor) in [("a", 0), ("b", 1), ("d", 0), ("e", 1)] {
            run(&machine, &agent, uid, spec.clone()).await;
            assert_eq!(list_minors(&machine, uid), [minor], "{uid}");
        }
        run(&machine, &agent, "plain", json!({"containers": [{"name": "c", "image": "redis:1"}]}))
            .await;
        assert!(list_minors(&machine, "plain").is_empty());
        agent.take(Change::Pod(machine.create("f", spec))).await;
        machine.wait("no share", |known| waiting_message_contains(known, "f", "available 0")).await;
        delete(&machine, &agent, "b").await;
        machine.wait_running("f", "c", 0).await;
        assert_eq!(list_minors(&machine, "f"), [1]);
        let error = register(&machine, GPU).await.expect_err("rejected");
        assert!(error.contains("is defined by machine.devices"), "{error}");
    });
    runtime.shutdown_background();
}

#[test]
fn running_container_follows_its_configured_device_across_restarts() {
    let (machine, spec) = (Machine::new(), json!({"containers": [gpu_container("c", 1)]}));
    let has_minors = |minors: &[u32]| list_minors(&machine, "a") == minors;
    machine.known(|known| known.device_resources = configure(1, &[0]));
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        run(&machine, &agent, "a", spec.clone()).await;
        agent.set_device_resources(configure(1, &[]));
        machine.wait("the removal", |_| has_minors(&[])).await;
        assert_eq!(agent.node_info().await.allocatable[GPU], "0");
        agent.set_device_resources(configure(1, &[5]));
        machine.wait("the replacement", |_| has_minors(&[5])).await;
    });
    drop(runtime);
    machine.known(|known| known.device_resources = configure(1, &[0, 5]));
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        run(&machine, &agent, "b", spec.clone()).await;
        assert_eq!([list_minors(&machine, "a"), list_minors(&machine, "b")], [[5], [0]]);
    });
    drop(runtime);
    machine.known(|known| known.device_resources.clear());
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        machine.wait("the revocation", |_| has_minors(&[])).await;
        assert_eq!(agent.node_info().await.allocatable[GPU], "0");
        machine.shims.exit(&machine.shim_dir("a"), &instance(&machine, "a", "c"), 1);
        machine
            .wait("no device", |known| waiting_message_contains(known, "a", "is unplugged"))
            .await;
    });
    runtime.shutdown_background();
}
