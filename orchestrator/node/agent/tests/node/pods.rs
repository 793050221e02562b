//! Pod lifecycle tests from binding to deletion, including agent and shim crashes.

use std::time::Duration;

use futures::StreamExt as _;
use podium_agent::{Agent, Change, ExecOptions, LogError, LogOptions, StreamError};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::fixture::Machine;

fn redis() -> serde_json::Value {
    json!({
        "containers": [{"name": "redis", "image": "redis:1", "imagePullPolicy": "IfNotPresent",
            "env": [{"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}],
            "volumeMounts": [{"name": "data", "mountPath": "/data", "subPath": "db"}]}],
        "volumes": [{"name": "data", "emptyDir": {}}]
    })
}

#[tokio::test]
async fn pod_runs_from_its_binding_to_its_deletion() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    agent.take(Change::Pod(machine.create("u", redis()))).await;
    machine.wait_running("u", "redis", 0).await;
    machine.known(|known| {
        assert_eq!(
            known.events,
            [
                "Pulling: Pulling image \"redis:1\"",
                known.events.get(1).map_or("", String::as_str),
                "Created: Container created",
                "Started: Container started",
            ]
        );
        let status = known.status("u").expect("a status");
        assert_eq!(
            (status.phase.as_deref(), status.pod_ip.as_deref()),
            (Some("Running"), Some("10.244.0.7"))
        );
    });
    let config = machine.shims.config(&machine.shim_dir("u"), "redis.0");
    assert_eq!(config.args, ["/run"]);
    assert!(config.env.contains(&("IP".to_owned(), "10.244.0.7".to_owned())));
    let data = config.mounts.iter().find(|mount| mount.destination == "/data").expect("a mount");
    assert!(data.source.ends_with("volumes/data") && data.sub_path == "db");
    let hosts = std::fs::read_to_string(machine.path("state/u/etc/hosts")).expect("a hosts file");
    assert!(hosts.contains("10.244.0.7\tu\n"), "{hosts}");

    agent.take(Change::Pod(machine.delete("u"))).await;
    machine.wait("the deletion", |known| known.deleted.contains("u")).await;
    assert_eq!(
        machine.shims.signals(&machine.shim_dir("u")),
        [("redis.0".to_owned(), 3)],
        "the image's stop signal"
    );
    agent.take(Change::PodRemoved { namespace: "ns".to_owned(), name: "u".to_owned() }).await;
    let gone = || {
        !machine.path("state").join("u").exists() && !machine.path("logs").join("ns_u_u").exists()
    };
    machine.wait("the end", |known| !known.attached.contains("u") && gone()).await;
    assert!(!machine.shim_dir("u").exists());
}

#[tokio::test]
async fn exited_container_restarts_without_the_registry() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    agent.take(Change::Pod(machine.create("u", redis()))).await;
    machine.wait_running("u", "redis", 0).await;
    machine.known(|known| known.pull_error = Some("registry is off".to_owned()));
    machine.shims.exit(&machine.shim_dir("u"), "redis.0", 137);
    machine.wait_running("u", "redis", 1).await;
    let status = machine.known(|known| known.container("u", "redis")).expect("a status");
    let last = status.last_state.and_then(|state| state.terminated).expect("an end");
    assert_eq!(last.exit_code, 137);
    assert!(
        !machine.path("state/u/containers/redis.0").exists(),
        "what the first instance wrote is left"
    );
}

/// Runs an agent on its own runtime, so that it can be killed with all its tasks.
pub(crate) fn killable(machine: &Machine, pod: Option<&str>) -> (tokio::runtime::Runtime, Agent) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let agent = runtime.block_on(async {
        let agent = machine.agent().await;
        if let Some(uid) = pod {
            agent.take(Change::Pod(machine.create(uid, redis()))).await;
            machine.wait_running(uid, "redis", 0).await;
        }
        agent
    });
    (runtime, agent)
}

#[test]
fn restarted_agent_recovers_pods_and_missed_exits() {
    let machine = Machine::new();
    killable(&machine, Some("u")).0.shutdown_background();
    let (second, agent) = killable(&machine, None);
    second.block_on(async {
        let command = vec!["true".to_owned()];
        let session = agent
            .exec("ns", "u", "redis", command, ExecOptions::default())
            .await
            .expect("a session");
        assert_eq!(session.exit.await.expect("an end").code, 0);
    });
    assert_eq!(machine.shims.launches(), 1, "the shim was started again");
    assert_eq!(
        machine.known(|known| known.container("u", "redis")).expect("a status").restart_count,
        0
    );
    second.shutdown_background();

    machine.shims.exit(&machine.shim_dir("u"), "redis.0", 42);
    let (third, _agent) = killable(&machine, None);
    third.block_on(machine.wait_running("u", "redis", 1));
    let status = machine.known(|known| known.container("u", "redis")).expect("a status");
    assert_eq!(status.last_state.and_then(|state| state.terminated).expect("an end").exit_code, 42);
    third.shutdown_background();
}

#[test]
fn etc_files_are_rewritten_for_a_new_sandbox_but_not_after_an_agent_restart() {
    let machine = Machine::new();
    killable(&machine, Some("u")).0.shutdown_background();
    let files = ["hosts", "hostname", "resolv.conf"].map(|it| machine.path("state/u/etc").join(it));
    let read = || files.each_ref().map(|file| std::fs::read_to_string(file).expect("a file"));
    let generated = read();
    for file in &files {
        std::fs::write(file, "edited").expect("a file");
    }

    machine.shims.exit(&machine.shim_dir("u"), "redis.0", 1);
    let (second, _agent) = killable(&machine, None);
    second.block_on(machine.wait_running("u", "redis", 1));
    assert_eq!(read(), ["edited"; 3]);
    second.shutdown_background();

    machine.shims.kill(&machine.shim_dir("u"));
    let (third, _agent) = killable(&machine, None);
    third.block_on(machine.wait_running("u", "redis", 2));
    assert_eq!(read(), generated);
    third.shutdown_background();
}

#[test]
fn shim_crash_while_agent_is_down_causes_one_restart() {
    let machine = Machine::new();
    killable(&machine, Some("u")).0.shutdown_background();
    machine.shims.kill(&machine.shim_dir("u"));
    let (second, _agent) = killable(&machine, None);
    second.block_on(machine.wait_running("u", "redis", 1));
    assert_eq!(machine.shims.launches(), 2);
    second.shutdown_background();
}

#[test]
fn pod_deleted_while_agent_is_down_is_cleaned_up() {
    let machine = Machine::new();
    killable(&machine, Some("u")).0.shutdown_background();
    machine.known(|known| known.pods.clear());
    let (second, _agent) = killable(&machine, None);
    let gone = || !machine.path("state").join("u").exists() && !machine.shim_dir("u").exists();
    second.block_on(machine.wait("the end", |known| known.attached.is_empty() && gone()));
    second.shutdown_background();
}

#[tokio::test]
async fn dead_shim_is_replaced_and_its_pod_restarted() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    agent.take(Change::Pod(machine.create("u", redis()))).await;
    machine.wait_running("u", "redis", 0).await;
    machine.shims.kill(&machine.shim_dir("u"));
    machine.wait_running("u", "redis", 1).await;
    assert_eq!(machine.shims.launches(), 2);
    assert!(
        machine.known(|known| known.events.iter().any(|event| event.starts_with("SandboxChanged")))
    );
}

#[tokio::test]
async fn pod_waits_for_config_map_and_receives_updates() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    let spec = json!({
        "containers": [{"name": "c", "image": "i:1", "volumeMounts": [{"name": "v", "mountPath": "/v"}],
            "env": [{"name": "K", "valueFrom": {"configMapKeyRef": {"name": "env", "key": "k"}}}]}],
        "volumes": [{"name": "v", "configMap": {"name": "files"}}]
    });
    agent.take(Change::Pod(machine.create("u", spec))).await;
    let mount =
        "FailedMount: MountVolume.SetUp failed for volume \"v\" : configmap \"files\" not found";
    machine
        .wait("the missing volume", |known| known.events.iter().any(|event| event == mount))
        .await;
    let change =
        |name: &str| Change::ConfigMap { namespace: "ns".to_owned(), name: name.to_owned() };
    machine.known(|known| known.config_maps.insert("files".to_owned(), json!({"a": "1"})));
    agent.take(change("files")).await;
    machine
        .wait("the missing variable", |known| {
            known.waiting_reason("u", "c").as_deref() == Some("CreateContainerConfigError")
        })
        .await;
    assert!(machine.known(|known| {
        known.events.contains(&"Failed: Error: configmap \"env\" not found".to_owned())
    }));
    machine.known(|known| known.config_maps.insert("env".to_owned(), json!({"k": "x"})));
    agent.take(change("env")).await;
    machine.wait_running("u", "c", 0).await;

    machine.known(|known| known.config_maps.insert("files".to_owned(), json!({"a": "2"})));
    agent.take(change("files")).await;
    let file = machine.path("state/u/volumes/v/a");
    machine
        .wait("the new content", |_| std::fs::read_to_string(&file).is_ok_and(|text| text == "2"))
        .await;
}

#[test]
fn pod_token_is_refreshed_and_kept_if_refresh_fails() {
    let machine = Machine::new();
    let data = json!({"ca.crt": "a certificate"});
    machine.known(|known| {
        known.token_life = Some(Duration::from_millis(500));
        known.config_maps.insert("ca".to_owned(), data);
    });
    let sources =
        json!([{"serviceAccountToken": {"path": "token"}}, {"configMap": {"name": "ca"}}]);
    let pod = json!({
        "serviceAccountName": "robot", "volumes": [{"name": "api", "projected": {"sources": sources}}],
        "containers": [{"name": "main", "image": "i", "volumeMounts": [{"name": "api", "mountPath": "/api"}]}],
    });
    let file = machine.shim_dir("u").join("volumes/api/token");
    let number = || -> u32 {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let (number, rest) = text.split_once(' ').unwrap_or(("0", ""));
        assert!(rest.is_empty() || rest == "of robot for u", "{text}");
        number.parse().expect("a number")
    };
    let (first, agent) = killable(&machine, None);
    first.block_on(async {
        agent.take(Change::Pod(machine.create("u", pod))).await;
        machine.wait_running("u", "main", 0).await;
        machine.wait("another token", |_| number() >= 2).await;
        machine.known(|known| known.api_is_down = true);
    });
    first.shutdown_background();
    let last = number();
    let (second, agent) = killable(&machine, None);
    second.block_on(async {
        // The volume is prepared again before anything else is done for the pod.
        let changed = || Change::ConfigMap { namespace: "ns".to_owned(), name: "ca".to_owned() };
        agent.take(changed()).await;
        assert_eq!(number(), last);
        machine.known(|known| known.api_is_down = false);
        let newer = async {
            while number() <= last {
                agent.take(changed()).await;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), newer).await.expect("a new token");
    });
    second.shutdown_background();
}

#[tokio::test]
async fn exec_passes_streams_and_returns_the_exit_code() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    agent.take(Change::Pod(machine.create("u", redis()))).await;
    machine.wait_running("u", "redis", 0).await;
    let command = ["sh", "-c", "cat; echo bad >&2; exit 7"].map(str::to_owned).to_vec();
    let options = ExecOptions { stdin: true, stdout: true, stderr: true, tty: false };
    let mut session = agent.exec("ns", "u", "redis", command, options).await.expect("a session");
    let mut stdin = session.stdin.take().expect("an input");
    stdin.write_all(b"through").await.expect("a write");
    drop(stdin);
    let (mut out, mut error) = (String::new(), String::new());
    session.stdout.take().expect("an output").read_to_string(&mut out).await.expect("text");
    session.stderr.take().expect("an output").read_to_string(&mut error).await.expect("text");
    assert_eq!((out.as_str(), error.as_str()), ("through", "bad\n"));
    assert_eq!(session.exit.await.expect("an end").code, 7);

    let command = vec!["/nonexistent/program".to_owned()];
    let refused = agent
        .exec("ns", "u", "redis", command, ExecOptions::default())
        .await
        .err()
        .expect("a refusal");
    assert!(matches!(refused, StreamError::CannotExecute { code: 127, .. }), "{refused}");
    let refused = agent
        .exec("ns", "u", "none", Vec::new(), ExecOptions::default())
        .await
        .err()
        .expect("a refusal");
    assert_eq!(refused.to_string(), "container none is not valid for pod u");
}

#[tokio::test]
async fn logs_come_from_the_requested_instance() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    agent.take(Change::Pod(machine.create("u", redis()))).await;
    machine.wait_running("u", "redis", 0).await;
    let read = async |options: LogOptions| -> Result<String, LogError> {
        let stream = agent.logs("ns", "u", "redis", options).await?;
        let parts: Vec<_> = stream.map(|part| part.expect("a part").to_vec()).collect().await;
        Ok(String::from_utf8(parts.concat()).expect("text"))
    };
    assert_eq!(read(LogOptions::default()).await.expect("a log"), "hello from redis.0\n");
    let previous = LogOptions { previous: true, ..LogOptions::default() };
    let missing = read(previous.clone()).await.expect_err("nothing before");
    assert_eq!(
        missing.to_string(),
        "previous terminated container \"redis\" in pod \"u\" not found"
    );
    let followed = tokio::spawn({
        let agent = agent.clone();
        async move {
            let options = LogOptions { follow: true, ..LogOptions::default() };
            let stream = agent.logs("ns", "u", "redis", options).await.expect("a log");
            stream
                .map(|part| part.expect("a part").len())
                .fold(0, |sum, len| async move { sum + len })
                .await
        }
    });
    machine.shims.exit(&machine.shim_dir("u"), "redis.0", 1);
    machine.wait_running("u", "redis", 1).await;
    assert_eq!(read(LogOptions::default()).await.expect("a log"), "hello from redis.1\n");
    assert_eq!(read(previous).await.expect("a log"), "hello from redis.0\n");
    let followed = tokio::time::timeout(Duration::from_secs(20), followed)
        .await
        .expect("in time")
        .expect("an end");
    assert!(followed > 0, "the follower ends with its instance, having read it");
}

#[tokio::test]
async fn status_updates_are_retried_while_api_is_down() {
    let machine = Machine::new();
    machine.known(|known| known.api_is_down = true);
    let agent = machine.agent().await;
    agent.take(Change::Pod(machine.create("u", redis()))).await;
    machine
        .wait("the start", |known| known.events.contains(&"Started: Container started".to_owned()))
        .await;
    assert_eq!(machine.known(|known| known.writes), 0);
    machine.known(|known| known.api_is_down = false);
    machine.wait_running("u", "redis", 0).await;
}

#[tokio::test]
async fn failed_pod_record_write_is_retried() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    // A directory at the record's temporary path simulates a full disk.
    let obstacle = machine.path("state/u/record.new");
    std::fs::create_dir_all(&obstacle).expect("a folder");
    agent.take(Change::Pod(machine.create("u", redis()))).await;
    machine.wait_running("u", "redis", 0).await;
    let record = machine.path("state/u/record");
    assert!(!record.exists());
    std::fs::remove_dir(obstacle).expect("room");
    machine.wait("the record", |_| record.exists()).await;
}

#[tokio::test]
async fn missing_executable_is_a_start_failure() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    let spec = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i:1", "command": ["missing"]}]});
    agent.take(Change::Pod(machine.create("u", spec))).await;
    machine.wait("the end", |known| known.phase("u") == "Failed").await;
    let status = machine.known(|known| known.container("u", "c")).expect("a status");
    let end = status.state.and_then(|state| state.terminated).expect("an end");
    assert_eq!((end.exit_code, end.reason.as_deref()), (128, Some("StartError")));
    let spec = json!({"containers": [{"name": "c", "image": "i:1", "command": ["root"]}]});
    agent.take(Change::Pod(machine.create("v", spec))).await;
    machine
        .wait("the refusal", |known| {
            known.waiting_reason("v", "c").as_deref() == Some("CreateContainerConfigError")
        })
        .await;
}

#[tokio::test]
async fn instance_is_removed_after_start_failure() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    let spec = json!({"containers": [{"name": "c", "image": "i:1", "command": ["broken"]}]});
    agent.take(Change::Pod(machine.create("u", spec))).await;
    machine
        .wait("two attempts", |known| {
            known.container("u", "c").is_some_and(|status| status.restart_count == 1)
                && known.waiting_reason("u", "c").as_deref() == Some("CrashLoopBackOff")
        })
        .await;
    machine.wait("nothing", |_| machine.shims.ids(&machine.shim_dir("u")).is_empty()).await;
}

#[tokio::test]
async fn pod_exceeding_allocatable_is_rejected() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    let big = json!({"containers": [{"name": "c", "image": "i:1", "resources": {"requests": {"memory": "900Ti"}}}]});
    agent.take(Change::Pod(machine.create("u", big))).await;
    machine.wait("the refusal", |known| known.phase("u") == "Failed").await;
    assert_eq!(
        machine
            .known(|known| known.status("u").and_then(|status| status.reason.clone()))
            .as_deref(),
        Some("OutOfmemory")
    );
    assert_eq!(machine.shims.launches(), 0);
}

#[tokio::test]
async fn shutdown_stops_every_pod_and_keeps_its_object() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    for uid in ["u", "v"] {
        agent.take(Change::Pod(machine.create(uid, redis()))).await;
    }
    machine.wait_running("u", "redis", 0).await;
    machine.wait_running("v", "redis", 0).await;
    assert_eq!(agent.shutdown(Duration::from_secs(5)).await, 0);
    assert!(machine.known(|known| known.attached.is_empty() && known.deleted.is_empty()));
    assert_eq!(machine.known(|known| known.phase("u").to_owned()), "Running");
    let again = machine.agent().await;
    machine.wait_running("u", "redis", 1).await;
    drop(again);
}

#[test]
fn images_in_use_include_reference_and_running_digest() {
    let machine = Machine::new();
    killable(&machine, Some("u")).0.shutdown_background();
    let in_use = |agent: &Agent| agent.images_in_use().expect("all pods are known");
    let runs = "docker.io/library/redis@sha256:00".to_owned();
    let (second, agent) = killable(&machine, None);
    assert_eq!(in_use(&agent), [runs, "redis:1".to_owned()].into());
    second.block_on(async {
        agent.take(Change::Pod(machine.delete("u"))).await;
        machine.wait("the deletion", |known| known.deleted.contains("u")).await;
        agent.take(Change::PodRemoved { namespace: "ns".to_owned(), name: "u".to_owned() }).await;
        machine.wait("nothing in use", |_| in_use(&agent).is_empty()).await;
    });
    second.shutdown_background();
}

#[tokio::test]
async fn downward_api_files_track_label_changes() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    let mut spec = redis();
    let items = json!([{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]);
    spec["volumes"] = json!([{"name": "data", "downwardAPI": {"items": items}}]);
    agent.take(Change::Pod(machine.create("u", spec))).await;
    machine.wait_running("u", "redis", 0).await;
    let pod = machine.known(|known| {
        let pod = known.pods.get_mut("u").expect("the pod");
        pod.metadata.labels = Some([("tier".to_owned(), "front".to_owned())].into());
        std::sync::Arc::new(pod.clone())
    });
    agent.take(Change::Pod(pod)).await;
    let file = machine.path("state/u/volumes/data/labels");
    let says = |text: &str| std::fs::read_to_string(&file).is_ok_and(|found| found == text);
    machine.wait("the new label", |_| says("tier=\"front\"")).await;
}

#[tokio::test]
async fn pod_over_storage_limit_is_evicted_and_frees_disk() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    let mut spec = redis();
    spec["volumes"] = json!([{"name": "data", "emptyDir": {"sizeLimit": "64Ki"}}]);
    agent.take(Change::Pod(machine.create("u", spec))).await;
    machine.wait_running("u", "redis", 0).await;
    let volume = machine.path("state/u/volumes/data");
    std::fs::write(volume.join("large"), vec![1; 1 << 20]).expect("a file");
    machine.wait("the end", |known| known.phase("u") == "Failed" && !volume.exists()).await;
    machine.known(|known| {
        let status = known.status("u").expect("a status");
        assert_eq!(status.reason.as_deref(), Some("Evicted"));
        let message = r#"Usage of EmptyDir volume "data" exceeds the limit "64Ki". "#;
        assert_eq!(status.message.as_deref(), Some(message));
        assert!(known.events.contains(&format!("Evicted: {message}")));
    });
}

#[test]
fn image_volume_is_awaited_and_stays_pinned_across_restarts() {
    let machine = Machine::new();
    let registry = |error: Option<&str>| {
        machine.known(|known| known.pull_error = error.map(str::to_owned));
    };
    let mut spec = redis();
    spec["volumes"] =
        json!([{"name": "data", "image": {"reference": "model:1", "pullPolicy": "Always"}}]);
    let (first, agent) = killable(&machine, None);
    first.block_on(async {
        registry(Some("off"));
        agent.take(Change::Pod(machine.create("u", spec))).await;
        let said = "FailedMount: cannot get the image of volume \"data\": off".to_owned();
        machine.wait("the failed pull", |known| known.events.contains(&said)).await;
        registry(None);
        machine.wait_running("u", "redis", 0).await;
    });
    first.shutdown_background();
    registry(Some("off"));
    let (second, agent) = killable(&machine, None);
    second.block_on(async {
        machine.shims.exit(&machine.shim_dir("u"), "redis.0", 1);
        machine.wait_running("u", "redis", 1).await;
        let mount = machine.shims.config(&machine.shim_dir("u"), "redis.1").mounts.remove(0);
        assert!(mount.read_only && mount.layers == ["/layers/1"], "{mount:?}");
        let used = agent.images_in_use().expect("all pods");
        assert!(used.contains("docker.io/library/model@sha256:00"), "{used:?}");
        agent.take(Change::Pod(machine.delete("u"))).await;
        machine.wait("the deletion", |known| known.deleted.contains("u")).await;
    });
}

#[tokio::test]
async fn mount_and_group_policies_reach_the_shim_and_the_status() {
    let machine = Machine::new();
    let agent = machine.agent().await;
    let mut spec = redis();
    spec["securityContext"] = json!({"supplementalGroupsPolicy": "Strict"});
    let mut mounts = json!([
        {"name": "data", "mountPath": "/a", "readOnly": true, "recursiveReadOnly": "IfPossible"},
        {"name": "data", "mountPath": "/b", "readOnly": true},
        {"name": "data", "mountPath": "/c"},
    ]);
    spec["containers"][0]["volumeMounts"] = mounts.clone();
    agent.take(Change::Pod(machine.create("u", spec))).await;
    machine.wait_running("u", "redis", 0).await;
    let config = machine.shims.config(&machine.shim_dir("u"), "redis.0");
    assert!(config.run_as.strict_groups && config.mounts[0].allow_mount_points);
    assert!(config.mounts[0].recursive_read_only && !config.mounts[1].recursive_read_only);
    mounts[0]["recursiveReadOnly"] = json!("Enabled");
    mounts[1]["recursiveReadOnly"] = json!("Disabled");
    machine.known(|known| {
        let status = &json!(known.status("u"))["containerStatuses"][0];
        assert_eq!(status["volumeMounts"], mounts);
        assert_eq!(
            status["user"],
            json!({"linux": {"uid": 7, "gid": 8, "supplementalGroups": [8, 9]}})
        );
    });
}
