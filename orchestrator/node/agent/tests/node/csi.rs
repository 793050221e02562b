//! CSI tests with a fake driver. It records requests in the style of `protoc --decode_raw`, so that assertions can be compared with
//! `csi.proto`.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body, Incoming};
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use podium_agent::Change;
use podium_plugin_api::Code;
use podium_types::kind::resources;
use podium_types::protobuf::{Fields, WireValue};
use podium_types::storage::attachment_name;
use serde_json::{Value, json};
use tokio::net::UnixListener;

use super::fixture::Machine;
use super::pvcs::{claiming, delete, run, start, waiting_message_contains};

const NAME: &str = "csi.test";
const SOCKET: &str = "kubelet/plugins_registry/test-reg.sock";
/// The expected staging path. It contains the SHA-256 of the volume handle `abc` (a FIPS 180-2 test vector).
const STAGING: &str = "/kubelet/plugins/kubernetes.io/csi/csi.test/ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad/globalmount";

#[derive(Clone)]
struct Driver {
    root: PathBuf,
    /// The node service capabilities.
    capabilities: &'static [u8],
    calls: Arc<Mutex<Vec<String>>>,
    /// The method of the node service that is set to fail, and its status code.
    broken: Arc<Mutex<Option<(&'static str, Code)>>>,
}

/// Encodes a protobuf string or message field shorter than 128 bytes.
fn field(number: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    [&[number << 3 | 2, content.len() as u8][..], &content].concat()
}

fn show(message: &[u8]) -> String {
    let one = |(number, raw)| match raw {
        WireValue::Bytes(text) if text.iter().all(|byte| (b' '..=b'~').contains(byte)) => {
            format!("{number}:{}", String::from_utf8_lossy(text))
        }
        WireValue::Bytes(inner) => format!("{number}{{{}}}", show(inner)),
        WireValue::Number(value) | WireValue::Fixed(value) => format!("{number}={value}"),
    };
    Fields::new(message).map(|found| one(found.expect("protobuf"))).collect::<Vec<_>>().join(" ")
}

impl Driver {
    fn start(machine: &Machine, capabilities: &'static [u8]) -> Self {
        let (calls, broken) = Default::default();
        let driver = Self { root: machine.path(""), capabilities, calls, broken };
        for socket in ["csi.sock", SOCKET] {
            let listener = UnixListener::bind(machine.path(socket)).expect("a socket");
            let driver = driver.clone();
            tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let driver = driver.clone();
                    let service = service_fn(move |request| driver.clone().serve(request));
                    let server = Builder::new(TokioExecutor::new());
                    tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
                }
            });
        }
        driver
    }

    async fn serve(
        self,
        request: hyper::Request<Incoming>,
    ) -> hyper::Result<hyper::Response<impl Body<Data = Bytes, Error = Infallible>>> {
        let method = request.uri().path().to_owned();
        let message = request.collect().await?.to_bytes().split_off(5);
        for found in Fields::new(&message).filter(|_| method.ends_with("/NodePublishVolume")) {
            if let Ok((4, WireValue::Bytes(target))) = found {
                fs::create_dir_all(OsStr::from_bytes(target)).expect("the target");
            }
        }
        let broken = *self.broken.lock().expect("a lock");
        let failure = broken.filter(|(name, _)| method.ends_with(name));
        let shown = show(&message).replace(self.root.to_str().expect("a text"), "/");
        self.calls.lock().expect("a lock").push(format!("{method} {shown}"));
        let mut trailers = hyper::HeaderMap::new();
        trailers.insert(
            "grpc-status",
            u16::from(failure.map_or(0, |(_, code)| code.to_number())).into(),
        );
        trailers.insert("grpc-message", "the disk is on fire%21".parse().expect("a value"));
        let answer = self.answer(&method);
        let framed = [&[0, 0, 0, 0, answer.len() as u8][..], &answer].concat();
        Ok(hyper::Response::new(Full::from(framed).with_trailers(async { Some(Ok(trailers)) })))
    }

    fn answer(&self, method: &str) -> Vec<u8> {
        let endpoint = self.root.join("csi.sock");
        match method {
            "/pluginregistration.Registration/GetInfo" => [
                field(1, &[b"CSIPlugin"]),
                field(2, &[NAME.as_bytes()]),
                field(3, &[endpoint.as_os_str().as_bytes()]),
                field(4, &[b"1.0.0"]),
            ]
            .concat(),
            "/csi.v1.Node/NodeGetInfo" => {
                let rack = field(1, &[&field(1, &[b"csi.test/rack"]), &field(2, &[b"r1"])]);
                [field(1, &[b"machine-1"]), vec![2 << 3, 9], field(3, &[&rack])].concat()
            }
            "/csi.v1.Node/NodeGetCapabilities" => {
                let capability = |kind: &u8| field(1, &[&field(1, &[&[1 << 3, *kind]])]);
                self.capabilities.iter().flat_map(capability).collect()
            }
            // Available, total, used, and the unit: bytes.
            "/csi.v1.Node/NodeGetVolumeStats" => field(1, &[&[8, 70, 16, 100, 24, 30, 32, 1]]),
            _ => Vec::new(),
        }
    }

    fn fail(&self, method: &'static str, code: Code) {
        *self.broken.lock().expect("a lock") = Some((method, code));
    }

    fn recover(&self) {
        *self.broken.lock().expect("a lock") = None;
    }

    fn was_called(&self, method: &str) -> bool {
        self.last_request(method).is_some()
    }

    /// The last request to a method.
    fn last_request(&self, method: &str) -> Option<String> {
        let calls = self.calls.lock().expect("a lock");
        calls.iter().rev().find_map(|it| Some(it.split_once(&format!("/{method} "))?.1.to_owned()))
    }
}

/// Creates the PVC `pv`, bound to a volume of this driver. The volume's VolumeAttachment reports a failure.
fn provide(machine: &Machine) -> String {
    let secret = json!({"namespace": "system", "name": "key"});
    let csi = json!({"driver": NAME, "volumeHandle": "abc", "fsType": "xfs", "volumeAttributes": {"tier": "fast"},
        "nodeStageSecretRef": secret, "nodeExpandSecretRef": secret});
    machine.storage.bind(
        "pv",
        json!({"csi": csi, "accessModes": ["ReadWriteOnce"], "mountOptions": ["noatime"]}),
    );
    let attachment = attachment_name(NAME, "abc", "n1");
    machine.storage.change(resources::VOLUME_ATTACHMENTS, &attachment, |it| {
        it["status"] = json!({"attached": false, "attachError": {"message": "no slot is free"}});
    });
    attachment
}

/// Creates a node with the attached volume `pv`.
fn build_attached_node() -> Machine {
    let machine = Machine::new();
    let attachment = provide(&machine);
    machine.storage.change(resources::VOLUME_ATTACHMENTS, &attachment, |attachment| {
        attachment["status"] = json!({"attached": true});
    });
    machine.storage.set_attached(NAME, &["abc"]);
    machine
}

/// Does what a resizer does after it has expanded the volume `pv` to 2 GiB.
fn request_expansion(machine: &Machine) {
    machine.storage.change(resources::PERSISTENT_VOLUME_CLAIMS, "pv", |claim| {
        claim["spec"]["resources"] = json!({"requests": {"storage": "2Gi"}});
        claim["status"]["allocatedResources"] = json!({"storage": "2Gi"});
        claim["status"]["allocatedResourceStatuses"] = json!({"storage": "NodeResizePending"});
    });
}

fn read_claim_status(machine: &Machine) -> Value {
    machine.storage.get(resources::PERSISTENT_VOLUME_CLAIMS, "pv")["status"].take()
}

#[test]
fn failed_setup_call_is_undone_only_if_its_outcome_is_uncertain() {
    for (method, code, is_unpublished, is_unstaged) in [
        ("NodeStageVolume", Code::NotFound, false, false),
        ("NodeStageVolume", Code::DeadlineExceeded, false, true),
        ("NodePublishVolume", Code::NotFound, false, true),
        ("NodePublishVolume", Code::Aborted, true, true),
    ] {
        let machine = build_attached_node();
        let (runtime, agent) = start(&machine);
        runtime.block_on(async {
            let driver = Driver::start(&machine, &[1]);
            driver.fail(method, code);
            agent.take(Change::Pod(machine.create("a", claiming("pv")))).await;
            machine
                .wait("the error", |known| waiting_message_contains(known, "a", "on fire"))
                .await;
            delete(&machine, &agent, "a").await;
            machine.wait("the release", |_| machine.storage.in_use().is_empty()).await;
            let undone =
                ["NodeUnpublishVolume", "NodeUnstageVolume"].map(|call| driver.was_called(call));
            assert_eq!(undone, [is_unpublished, is_unstaged], "{method} {code:?}");
            assert!(!machine.path("kubelet/pods/a").exists(), "{method} {code:?}");
        });
        runtime.shutdown_background();
    }
}

#[test]
fn volume_from_before_a_reboot_is_torn_down_even_after_a_final_error() {
    let machine = build_attached_node();
    let (first, agent) = start(&machine);
    first.block_on(async {
        Driver::start(&machine, &[1]);
        run(&machine, &agent, "a", claiming("pv")).await;
    });
    drop(first);
    machine.shims.kill(&machine.shim_dir("a"));
    for directory in ["run", "open-claims"] {
        fs::remove_dir_all(machine.path(directory)).expect("removed");
    }
    for socket in ["csi.sock", SOCKET] {
        fs::remove_file(machine.path(socket)).expect("removed");
    }
    let (second, agent) = start(&machine);
    second.block_on(async {
        let driver = Driver::start(&machine, &[1]);
        driver.fail("NodeStageVolume", Code::Internal);
        machine.wait("the call", |_| driver.was_called("NodeStageVolume")).await;
        delete(&machine, &agent, "a").await;
        machine.wait("the release", |_| machine.storage.in_use().is_empty()).await;
        assert!(driver.was_called("NodeUnpublishVolume") && driver.was_called("NodeUnstageVolume"));
    });
    second.shutdown_background();
}

#[test]
fn failed_expansion_is_reported_and_holds_the_pod_back_only_while_it_can_succeed() {
    for (code, status, is_blocking) in [
        (Code::OutOfRange, "NodeResizeInfeasible", false),
        (Code::FailedPrecondition, "NodeResizeInProgress", false),
        (Code::Internal, "NodeResizeInProgress", true),
    ] {
        let machine = build_attached_node();
        request_expansion(&machine);
        let (runtime, agent) = start(&machine);
        runtime.block_on(async {
            let driver = Driver::start(&machine, &[1, 3]);
            driver.fail("NodeExpandVolume", code);
            agent.take(Change::Pod(machine.create("a", claiming("pv")))).await;
            if is_blocking {
                machine.wait("the error", |known| waiting_message_contains(known, "a", "on fire")).await;
            } else {
                machine.wait_running("a", "c", 0).await;
            }
            let failed = read_claim_status(&machine);
            assert_eq!(failed["allocatedResourceStatuses"]["storage"], status, "{code:?}");
            assert_eq!(failed["conditions"][0]["type"], "NodeResizeError", "{code:?}");
            driver.recover();
            request_expansion(&machine);
            run(&machine, &agent, "b", claiming("pv")).await;
            let expected = json!({"capacity": {"storage": "2Gi"}, "allocatedResources": {"storage": "2Gi"}, "conditions": []});
            assert_eq!(read_claim_status(&machine), expected, "{code:?}");
        });
        runtime.shutdown_background();
    }
}

#[test]
fn csi_driver_registers_topology_and_deregisters_with_socket() {
    let machine = Machine::new();
    let (runtime, _agent) = start(&machine);
    runtime.block_on(async {
        let driver = Driver::start(&machine, &[]);
        machine.wait("the word", |_| driver.last_request("NotifyRegistrationStatus").is_some()).await;
        assert_eq!(driver.last_request("NotifyRegistrationStatus").as_deref(), Some("1=1"));
        let drivers = || machine.storage.get(resources::CSI_NODES, "n1")["spec"]["drivers"].take();
        let entry = json!({"name": NAME, "nodeID": "machine-1", "topologyKeys": ["csi.test/rack"], "allocatable": {"count": 9}});
        assert_eq!(drivers(), json!([entry]));
        let node = || machine.storage.get(resources::NODES, "n1")["metadata"].take();
        let ids = || node()["annotations"]["csi.volume.kubernetes.io/nodeid"].take();
        assert_eq!(node()["labels"], json!({"csi.test/rack": "r1"}));
        assert_eq!(ids(), r#"{"csi.test":"machine-1"}"#);
        fs::remove_file(machine.path(SOCKET)).expect("removed");
        machine.wait("its end", |_| drivers() == json!([]) && ids().is_null()).await;
    });
    runtime.shutdown_background();
}

#[test]
fn csi_volume_lifecycle_follows_the_specification() {
    let machine = Machine::new();
    let attachment = provide(&machine);
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        let mut spec = claiming("pv");
        spec["securityContext"] = json!({"fsGroup": 77});
        agent.take(Change::Pod(machine.create("a", spec))).await;
        machine
            .wait("no driver", |it| {
                waiting_message_contains(it, "a", "list of registered CSI drivers")
            })
            .await;
        let driver = Driver::start(&machine, &[1, 2, 3, 5, 6]);
        driver.fail("NodeStageVolume", Code::Internal);
        machine
            .wait("no slot", |it| {
                waiting_message_contains(
                    it,
                    "a",
                    "AttachVolume.Attach failed for volume \"pv\" : no slot",
                )
            })
            .await;
        machine.storage.change(resources::VOLUME_ATTACHMENTS, &attachment, |it| {
            it["status"] = json!({"attached": true, "attachmentMetadata": {"slot": "3"}});
        });
        machine.storage.set_attached(NAME, &["abc"]);
        let fire = "NodeStageVolume: rpc error: code = Internal desc = the disk is on fire!";
        machine.wait("the fire", |it| waiting_message_contains(it, "a", fire)).await;
        driver.recover();
        machine.wait_running("a", "c", 0).await;
        let is_measured =
            || agent.pod_inventory().volumes.iter().any(|it| it.usage.bytes.used == 30);
        machine.wait("its usage", |_| is_measured()).await;
        machine.storage.change(resources::PERSISTENT_VOLUMES, "pv", |it| {
            it["spec"]["capacity"]["storage"] = json!("2Gi");
        });
        let pending = json!([{"type": "FileSystemResizePending", "status": "True"}]);
        machine.storage.change(resources::PERSISTENT_VOLUME_CLAIMS, "pv", |it| {
            it["status"]["conditions"] = pending;
        });
        let status =
            || machine.storage.get(resources::PERSISTENT_VOLUME_CLAIMS, "pv")["status"].take();
        machine
            .wait("the size", |_| {
                status() == json!({"capacity": {"storage": "2Gi"}, "conditions": []})
            })
            .await;
        delete(&machine, &agent, "a").await;
        machine.wait("the end", |_| machine.storage.in_use().is_empty()).await;

        let target = "/kubelet/pods/a/volumes/kubernetes.io~csi/pv/mount";
        let (how, secret) = ("{3{1=7} 2{1:xfs 2:noatime 3:77}}", "{1:password 2:secret}");
        let (slot, tier) = ("2{1:slot 2:3}", "{1:tier 2:fast}");
        for (method, request) in [
            ("NodeStageVolume", format!("1:abc {slot} 3:{STAGING} 4{how} 5{secret} 6{tier}")),
            ("NodePublishVolume", format!("1:abc {slot} 3:{STAGING} 4:{target} 5{how} 8{tier}")),
            ("NodeGetVolumeStats", format!("1:abc 2:{target} 3:{STAGING}")),
            (
                "NodeExpandVolume",
                format!("1:abc 2:{target} 3{{1=2147483648}} 4:{STAGING} 5{how} 6{secret}"),
            ),
            ("NodeUnpublishVolume", format!("1:abc 2:{target}")),
            ("NodeUnstageVolume", format!("1:abc 2:{STAGING}")),
        ] {
            assert_eq!(driver.last_request(method), Some(request), "{method}");
        }
    });
    runtime.shutdown_background();
}

#[test]
fn inline_csi_volume_gets_pod_info_and_is_republished() {
    let machine = Machine::new();
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        let driver = Driver::start(&machine, &[1]);
        machine.storage.change(resources::CSI_DRIVERS, NAME, |it| {
            it["spec"] = json!({"volumeLifecycleModes": ["Ephemeral"], "podInfoOnMount": true,
                "tokenRequests": [{"audience": "vault"}], "requiresRepublish": true});
        });
        let mut spec = claiming("");
        let csi = json!({"driver": NAME, "readOnly": true, "nodePublishSecretRef": {"name": "key"},
            "volumeAttributes": {"csi.storage.k8s.io/pod.namespace": "forged"}});
        (spec["volumes"], spec["serviceAccountName"]) =
            (json!([{"name": "v", "csi": csi}]), json!("robot"));
        run(&machine, &agent, "a", spec).await;
        let request = || driver.last_request("NodePublishVolume").unwrap_or_default();
        machine
            .wait("another token", |_| {
                request().contains("token") && !request().contains("\"1 of robot")
            })
            .await;
        for part in [
            "7{1:password 2:secret}",
            "8{1:csi.storage.k8s.io/ephemeral 2:true}",
            "8{1:csi.storage.k8s.io/pod.namespace 2:ns}",
            "8{1:csi.storage.k8s.io/serviceAccount.name 2:robot}",
            "8{1:csi.storage.k8s.io/serviceAccount.tokens 2:{\"vault\":{",
            "6=1",
            "4:/kubelet/pods/a/volumes/kubernetes.io~csi/v/mount",
        ] {
            assert!(request().contains(part), "{part} in {}", request());
        }
        let data =
            fs::read(machine.path("kubelet/pods/a/volumes/kubernetes.io~csi/v/vol_data.json"));
        let data: serde_json::Value = serde_json::from_slice(&data.expect("a file")).expect("JSON");
        assert_eq!(
            [&data["specVolID"], &data["driverName"], &data["volumeLifecycleMode"]],
            ["v", NAME, "Ephemeral"]
        );
        delete(&machine, &agent, "a").await;
        assert!(!machine.path("kubelet/pods/a").exists());
        assert!(
            driver.last_request("NodeUnpublishVolume").is_some()
                && driver.last_request("NodeStageVolume").is_none()
        );
    });
    runtime.shutdown_background();
}

#[test]
fn shutdown_unstages_volumes_before_it_stops_privileged_pods() {
    let machine = build_attached_node();
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        let driver = Driver::start(&machine, &[1]);
        run(&machine, &agent, "user", claiming("pv")).await;
        for (uid, privileged) in [("plugin", true), ("other", false)] {
            let context = json!({"privileged": privileged});
            let container = json!({"name": "c", "image": "redis:1", "securityContext": context});
            run(&machine, &agent, uid, json!({"containers": [container]})).await;
        }
        driver.fail("NodeUnstageVolume", Code::Internal);
        let check_order = async {
            machine.wait("the call", |_| driver.was_called("NodeUnstageVolume")).await;
            machine.wait("the other pod", |known| !known.attached.contains("other")).await;
            assert_eq!(machine.shims.signals(&machine.shim_dir("plugin")), []);
            driver.recover();
        };
        let began = Instant::now();
        let (running, ()) = tokio::join!(agent.shutdown(Duration::from_secs(90)), check_order);
        assert_eq!(running, 0);
        assert!(began.elapsed() < Duration::from_secs(10), "the wait for the driver timed out");
        assert!(machine.known(|known| known.attached.is_empty() && known.deleted.is_empty()));
        machine.wait("the release", |_| machine.storage.in_use().is_empty()).await;
    });
    runtime.shutdown_background();
}

#[test]
fn failing_driver_delays_shutdown_only_for_a_limited_time() {
    let machine = build_attached_node();
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        let driver = Driver::start(&machine, &[1]);
        run(&machine, &agent, "user", claiming("pv")).await;
        driver.fail("NodeUnpublishVolume", Code::Internal);
        assert_eq!(agent.shutdown(Duration::from_secs(6)).await, 0);
        assert!(driver.was_called("NodeUnpublishVolume"));
        assert!(!machine.storage.in_use().is_empty());
    });
    runtime.shutdown_background();
}
