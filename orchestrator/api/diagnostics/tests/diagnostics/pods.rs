//! Tests of pod diagnoses, from scheduling to probes.

use podium_diagnostics::{Reason, Severity};
use podium_types::kind::resources;
use serde_json::{Value, json};

use crate::fixture::{Fixture, NO_TAG, ago, condition, pod, ready, says, unpulled, waiting};

fn unscheduled(nodes: &str) -> Value {
    let mut pod = waiting("", "");
    pod["spec"]["nodeName"] = json!("");
    let message = format!("0/3 nodes are available: {nodes}.");
    pod["status"] =
        json!({"phase": "Pending", "conditions": [condition("PodScheduled", "False", &message)]});
    pod
}

fn crashed(code: i64, reason: &str) -> Value {
    let end =
        json!({"exitCode": code, "reason": reason, "startedAt": ago(30), "finishedAt": ago(3)});
    pod(
        &json!({"restartCount": 2, "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": end}}),
    )
}

#[test]
fn pod_with_fields_of_another_type_is_still_diagnosed() {
    let mut broken = unpulled(NO_TAG);
    broken["spec"]["volumes"] = json!("none");
    broken["spec"]["containers"][0]["ports"] = json!([{"containerPort": "http"}]);
    broken["status"]["containerStatuses"][0]["started"] = json!("no");
    let world = Fixture::with(broken);
    says(&world.at("pod.a"), Reason::ImageNotFound, "has no image shop:1", "name or the tag");
}

#[test]
fn registry_response_determines_the_pull_diagnosis() {
    let refused = "docker.io: manifest library/shop:1: Connection refused (os error 111)";
    for (answer, reason, cause, next) in [
        (NO_TAG, Reason::ImageNotFound, "the registry has no image shop:1", "name or the tag"),
        (refused, Reason::RegistryUnreachable, "is unreachable", "host"),
        (
            "r: tls: failed to verify certificate: expired",
            Reason::RegistryUnreachable,
            "expired",
            "machine.certificates",
        ),
        (
            "r: manifest shop:1: 401: authentication required",
            Reason::PullSecretMissing,
            "no imagePullSecrets",
            "docker-registry",
        ),
        ("r: manifest shop:1: unexpected answer: 429", Reason::PullFailed, "429", "wait"),
        (
            "cannot write /x: No space left on device",
            Reason::DiskFull,
            "node n1",
            "podium why node/n1",
        ),
    ] {
        says(&Fixture::with(unpulled(answer)).at("pod.a"), reason, cause, next);
    }
}

const HUB: &str = "https://registry-1.docker.io: manifest library/shop:1";
const NO_DNS: &str = ": failed to lookup address information: Name or service not known";

#[test]
fn each_pull_failure_has_its_own_next_step() {
    use Reason::{ImageNotFound, PullFailed, RegistryUnreachable as Unreachable};
    let tls = |why: &str| format!(": tls: failed to verify certificate: certificate {why}");
    for (error, reason, cause, next) in [
        (NO_DNS, Unreachable, "DNS", "nameservers"),
        (": timed out", Unreachable, "connection failed", "firewall"),
        (&format!(": proxy connection failed{NO_DNS}"), Unreachable, "the proxy", "proxy.except"),
        (&tls("signed by unknown authority"), Unreachable, "untrusted", "machine.certificates"),
        (&tls("expired"), Unreachable, "expired", "clock"),
        (&tls("not valid for name"), Unreachable, "another name", "subjectAltName"),
        (": server gave HTTP response to HTTPS client", Unreachable, "plain", "plainHTTP: true"),
        (": client sent an HTTP request to an HTTPS server", Unreachable, "requires", "Remove"),
        (": unexpected answer: 429 Too Many Requests", PullFailed, "rate-limit", "mirror"),
        (": unexpected answer: 503", PullFailed, "server error", "wait"),
        (": unexpected answer: a web page", PullFailed, "unexpected response", "overridePath"),
        (": 401: unauthorized", ImageNotFound, "has no image", "name or the tag"),
    ] {
        says(&Fixture::with(unpulled(&format!("{HUB}{error}"))).at("pod.a"), reason, cause, next);
    }
}

#[test]
fn mirror_without_the_image_does_not_hide_an_unreachable_registry() {
    let (mirror, missing) = ("https://m:5000: manifest library/shop:1", " not found: unknown");
    for (at_mirror, at_registry, reason, cause, next) in [
        (missing, NO_DNS, Reason::RegistryUnreachable, "mirror does not have", "--offline"),
        (missing, missing, Reason::ImageNotFound, "the registry has no image", "tag"),
        (": timed out", missing, Reason::ImageNotFound, "a mirror failed too", "tag"),
        (": 401: denied", NO_DNS, Reason::PullFailed, "the mirror of", "mirror's username"),
    ] {
        let world = Fixture::with(unpulled(&format!("{mirror}{at_mirror}; {HUB}{at_registry}")));
        says(&world.at("pod.a"), reason, cause, next);
    }
    let only_mirror = Fixture::with(unpulled(&format!("{mirror}{missing}")));
    says(&only_mirror.at("pod.a"), Reason::ImageNotFound, "the mirror has no image", "push");
}

#[test]
fn pull_failure_is_still_reported_during_a_retry() {
    let mut world = Fixture::with(waiting("ContainerCreating", ""));
    world.event("a", "Failed", &format!("Failed to pull image \"shop:0\": {NO_TAG}"), 20);
    assert_eq!(world.at("pod.a").severity, Severity::Waiting, "that was another image");
    world.event("a", "Failed", &format!("Failed to pull image \"shop:1\": {NO_TAG}"), 10);
    assert_eq!(world.at("pod.a").reason, Reason::ImageNotFound);
}

#[test]
fn pull_secret_diagnosis_distinguishes_missing_not_yet_tried_and_rejected_secrets() {
    let mut pod = unpulled("r: manifest shop:1: 401: authentication required");
    pod["spec"]["imagePullSecrets"] = json!([{"name": "login"}]);
    let mut world = Fixture::with(pod);
    world.event("a", "Failed", "Failed to pull image \"shop:1\": …", 20);
    says(
        &world.at("pod.a"),
        Reason::PullSecretMissing,
        "no Secret login",
        "docker-registry login -n shop",
    );
    let secret =
        json!({"metadata": {"creationTimestamp": ago(10)}, "data": {".dockerconfigjson": "e30="}});
    world.put(resources::SECRETS, "shop/login", secret);
    assert_eq!(world.at("pod.a").severity, Severity::Waiting);
    world.event("a", "Failed", "Failed to pull image \"shop:1\": …", 5);
    says(&world.at("pod.a"), Reason::PullSecretRefused, "Secret login", "password");
}

#[test]
fn pull_failure_is_attributed_to_unresponsive_nameservers() {
    let mut world = Fixture::with(unpulled("docker.io: manifest library/shop:1: timed out"));
    let mut silent =
        condition("NameserversSilent", "True", "its nameserver 10.0.0.1 does not answer");
    silent["reason"] = json!("AllSilent");
    world.node("n1", &json!({}), &[silent]);
    says(&world.at("pod.a"), Reason::NameserversSilent, "node n1", "podium why node/n1");
    let diagnosis = world.tenant().at("shop", "pod.a").expect("an answer");
    says(&diagnosis, Reason::NameserversSilent, "node n1", "administrator");
    assert!(!diagnosis.cause.contains("10.0.0.1"), "{diagnosis:?}");
}

#[test]
fn missing_env_and_volume_sources_are_named() {
    for (message, cause, next) in [
        (
            "configmap \"colours\" not found",
            "no ConfigMap colours",
            "create configmap colours -n shop",
        ),
        (
            "couldn't find key user in Secret shop/db",
            "Secret db has no key user",
            "edit secret db -n shop",
        ),
        (
            "references non-existent ConfigMap key: colours/red",
            "colours has no key red",
            "edit configmap colours",
        ),
        ("secret \"a;$(reboot)\" not found", "no Secret areboot", "generic areboot -n"),
    ] {
        let world = Fixture::with(waiting("CreateContainerConfigError", message));
        says(&world.at("pod.a"), Reason::ConfigMissing, cause, next);
        let mut world = Fixture::with(waiting("ContainerCreating", ""));
        let message = format!("MountVolume.SetUp failed for volume \"v\" : {message}");
        world.event("a", "FailedMount", &message, 1000);
        assert_eq!(world.at("pod.a").reason, Reason::Starting, "that is over");
        world.event("a", "FailedMount", &message, 1);
        says(&world.at("pod.a"), Reason::ConfigMissing, cause, next);
    }
}

#[test]
fn container_exit_is_classified_as_crash_oom_or_probe_failure() {
    let mut world = Fixture::with(crashed(137, "Error"));
    says(
        &world.at("pod.a"),
        Reason::CrashLoop,
        "Pod a crashes: container main exited with code 137.",
        "kubectl logs a -n shop -c main",
    );
    world.event("a", "Killing", "Container main failed liveness probe, will be restarted", 40);
    assert_eq!(world.at("pod.a").reason, Reason::CrashLoop, "that was the instance before");
    world.event(
        "a",
        "Unhealthy",
        "Liveness probe failed: HTTP probe failed with statuscode: 500",
        5,
    );
    world.event("a", "Killing", "Container main failed liveness probe, will be restarted", 5);
    says(&world.at("pod.a"), Reason::ProbeFailing, "statuscode: 500", "livenessProbe");

    says(&Fixture::with(crashed(0, "Completed")).at("pod.a"), Reason::CrashLoop, "code 0", "Job");
    let mut greedy = crashed(137, "OOMKilled");
    greedy["spec"]["containers"][0]["resources"] = json!({"limits": {"memory": "64Mi"}});
    says(&Fixture::with(greedy).at("pod.a"), Reason::OutOfMemory, "64Mi", "limits.memory");
}

#[test]
fn ready_pod_that_crashed_recently_is_reported_as_crash_looping() {
    for (reason, seconds, expected) in [
        ("Error", 10, Reason::CrashLoop),
        ("Error", 90, Reason::Fine),
        ("Unknown", 10, Reason::Fine),
    ] {
        let mut pod = ready();
        let status = &mut pod["status"]["containerStatuses"][0];
        status["restartCount"] = json!(3);
        status["lastState"] =
            json!({"terminated": {"exitCode": 1, "reason": reason, "finishedAt": ago(seconds)}});
        assert_eq!(Fixture::with(pod).at("deployment.web").reason, expected, "{reason} {seconds}");
    }
}

#[test]
fn probe_failure_during_warm_up_is_not_a_warning() {
    for (seconds, severity) in [(5, Severity::Waiting), (40, Severity::Warning)] {
        let mut world = Fixture::with(pod(
            &json!({"started": true, "state": {"running": {"startedAt": ago(seconds)}}}),
        ));
        world.event("a", "Unhealthy", "Readiness probe failed: connection refused", 1);
        says(&world.at("pod.a"), Reason::ProbeFailing, "(connection refused)", "readinessProbe");
        assert_eq!(world.at("pod.a").severity, severity);
    }
}

#[test]
fn pod_waits_for_a_node_that_an_upgrade_has_cordoned() {
    let mut world = Fixture::with(unscheduled("1 node(s) were unschedulable"));
    let spec = json!({"unschedulable": true});
    world.node("n1", &spec, &[]);
    says(&world.at("pod.a"), Reason::Cordoned, "are cordoned", "kubectl uncordon n1");

    let metadata = json!({"annotations": {"podium.dev/cordoned-by": "upgrade"}});
    world.put(resources::NODES, "n1", json!({"metadata": metadata, "spec": spec}));
    let trouble = world.at("pod.a");
    assert_eq!((trouble.reason, trouble.severity), (Reason::Upgrading, Severity::Waiting));
}

#[test]
fn unschedulable_pod_diagnosis_names_the_constraint_that_fails_on_eligible_nodes() {
    let mut large = unscheduled("1 node(s) had untolerated taint {gpu: }, 2 Insufficient cpu");
    large["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "8"}});
    says(
        &Fixture::with(large).at("pod.a"),
        Reason::NoRoom,
        "no node has 8 of cpu left",
        "requests.cpu",
    );
    let lonely = unscheduled("3 node(s) didn't match pod anti-affinity rules");
    says(
        &Fixture::with(lonely).at("pod.a"),
        Reason::NoNodeMatches,
        "podAntiAffinity",
        "fewer replicas",
    );
}

#[test]
fn taint_is_reported_only_for_nodes_the_pod_selects() {
    let asked = |host: &str| {
        let mut pod = unscheduled(
            "1 node(s) had untolerated taint {gpu: big}, 2 node(s) didn't match Pod's node affinity/selector",
        );
        pod["spec"]["nodeSelector"] = json!({"host": host});
        let mut world = Fixture::with(pod);
        world.node("n2", &json!({"taints": [{"key": "gpu", "effect": "NoSchedule"}]}), &[]);
        world
    };
    says(
        &asked("n2").at("pod.a"),
        Reason::Tainted,
        "the taint gpu=big",
        "kubectl taint node n2 gpu-",
    );
    says(
        &asked("n2").tenant().at("shop", "pod.a").expect("told"),
        Reason::Tainted,
        "gpu",
        "node NODE gpu-",
    );
    says(
        &asked("n9").at("pod.a"),
        Reason::NoNodeMatches,
        "no node has the labels host=n9",
        "label",
    );
}

#[test]
fn host_port_holder_is_named_only_to_authorized_users() {
    let ports = json!([{"containerPort": 80, "hostPort": 8080}]);
    let (mut late, mut early) =
        (unscheduled("3 node(s) didn't have free ports for the requested pod ports"), ready());
    late["spec"]["containers"][0]["ports"] = ports.clone();
    early["spec"]["containers"][0]["ports"] = ports;
    let mut world = Fixture::with(late);
    world.put(resources::PODS, "other/secret-plan", early);
    says(&world.at("pod.a"), Reason::PortTaken, "by pod other/secret-plan", "hostPort");
    let diagnosis = world.tenant().at("shop", "pod.a").expect("an answer");
    assert_eq!(
        diagnosis.cause,
        "Pod a is not scheduled: hostPort 8080 is taken on every eligible node."
    );
}

#[test]
fn terminating_pod_reports_its_blocker_after_the_grace_period() {
    let ending = |seconds, finalizers: Value| {
        let mut pod = ready();
        pod["metadata"] = json!({"deletionTimestamp": ago(seconds), "finalizers": finalizers});
        Fixture::with(pod)
    };
    assert_eq!(ending(-20, json!([])).at("pod.a").severity, Severity::Waiting);
    says(
        &ending(60, json!(["a.io/b"])).at("pod.a"),
        Reason::FinalizerWaits,
        "a.io/b",
        "controller",
    );
    let mut world = ending(60, json!([]));
    world.node("n1", &json!({}), &[condition("Ready", "Unknown", "")]);
    says(&world.at("pod.a"), Reason::NodeDown, "node n1 is unreachable", "node/n1");
    says(&world.at("pod.a"), Reason::NodeDown, "node n1 is unreachable", "out-of-service");
}

#[test]
fn quoted_message_is_truncated_to_one_line() {
    let world = Fixture::with(waiting("CreateContainerError", &"größer\n\u{1b}[2J".repeat(5000)));
    let cause = world.at("pod.a").cause;
    assert!(cause.chars().count() < 500 && !cause.contains(char::is_control), "{cause}");
}
