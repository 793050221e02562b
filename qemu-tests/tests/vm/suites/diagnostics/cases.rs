//! Diagnostics cases: how each fault is injected and repaired, and its expected diagnosis.
//!
//! Where a user can follow the suggested remedy, the case repairs the fault that way.

use anyhow::ensure;
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::{LinkEnd, LinkFault, Path};
use podium_qemu_tests::scenario::refused;
use serde_json::{Value, json};

use super::environment::{ALL, Fixture};

pub(crate) type FaultAction = fn(&mut Fixture) -> anyhow::Result<()>;

/// One fault. In texts, `VICTIM` and `OTHER` stand for machines.
pub(crate) struct Case {
    pub(crate) name: &'static str,
    /// The argument of `podium why`.
    pub(crate) about: &'static str,
    pub(crate) reason: &'static str,
    /// Expected substrings of the cause and of the remedy.
    pub(crate) cause: &'static [&'static str],
    pub(crate) next: &'static [&'static str],
    /// Injects the fault. Detection time starts when this returns.
    pub(crate) inject: FaultAction,
    /// Runs between polls.
    pub(crate) meanwhile: FaultAction,
    /// Repairs the fault. Also runs if `inject` failed.
    pub(crate) heal: FaultAction,
}

const WORKLOAD: Case = Case {
    name: "",
    about: "deployment/web",
    reason: "",
    cause: &[],
    next: &[],
    inject: |_| Ok(()),
    meanwhile: |_| Ok(()),
    heal: |_| Ok(()),
};
const MACHINE: Case = Case { about: "node/VICTIM", ..WORKLOAD };

pub(crate) const CASES: [Case; 15] = [
    Case {
        name: "wrong-image",
        reason: "ImageNotFound",
        cause: &["10.77.0.1:5000/library/busybox:1.53"],
        next: &["Correct the name or the tag of the image"],
        inject: |stage| stage.deploy(1, |pod| image(pod, "10.77.0.1:5000/library/busybox:1.53")),
        heal: |stage| stage.kubectl("set image deployment/web main=busybox"),
        ..WORKLOAD
    },
    Case {
        name: "full-disk",
        reason: "DiskFull",
        cause: &["VICTIM", "disk"],
        next: &["VICTIM"],
        inject: fill_the_disk,
        heal: |stage| stage.exec("rm -f /fill/all"),
        ..MACHINE
    },
    Case {
        name: "dead-voter",
        reason: "VoterDown",
        cause: &["VICTIM"],
        next: &["VICTIM"],
        inject: |stage| stage.inject(&Fault::PowerOff(stage.victim)),
        heal: |stage| {
            stage.inject(&Fault::PowerOn(stage.victim))?;
            stage.rig.wait_for_answers(&ALL)
        },
        ..MACHINE
    },
    Case {
        name: "wrong-mtu",
        reason: "MTUTooLarge",
        cause: &["VICTIM", "OTHER", "1400"],
        next: &["mtu", "podium machine apply VICTIM"],
        inject: |stage| stage.inject(&Fault::Link(LinkFault::Mtu(between_followers(stage), 1400))),
        heal: |stage| stage.inject(&Fault::Link(LinkFault::Heal(None))),
        ..MACHINE
    },
    Case {
        name: "clock",
        reason: "ClockSkewed",
        cause: &["VICTIM", "300 s ahead"],
        next: &["time servers", "VICTIM"],
        inject: set_the_clock_ahead,
        heal: |stage| stage.inject(&Fault::Skew(stage.victim, 0)),
        ..MACHINE
    },
    Case {
        name: "missing-pull-secret",
        reason: "PullSecretMissing",
        cause: &["registry-login"],
        next: &["registry-login"],
        inject: |stage| {
            stage.deploy(1, |pod| {
                image(pod, "10.77.0.1:5001/library/busybox:1.35");
                pod["imagePullSecrets"] = json!([{"name": "registry-login"}]);
            })
        },
        heal: |stage| {
            let login =
                "--docker-server=10.77.0.1:5001 --docker-username=ada --docker-password=sesame";
            stage.kubectl(&format!("create secret docker-registry registry-login {login}"))
        },
        ..WORKLOAD
    },
    Case {
        name: "policy",
        reason: "PolicyForbids",
        cause: &["pods-have-owners", "every pod needs the label owner"],
        next: &["template", "policy"],
        inject: |stage| stage.create(POLICY).and_then(|()| stage.deploy(1, |_| {})),
        heal: |stage| stage.kubectl("delete validatingadmissionpolicybinding pods-have-owners"),
        ..WORKLOAD
    },
    Case {
        name: "quota",
        reason: "QuotaExceeded",
        cause: &["one-pod"],
        next: &["one-pod"],
        inject: |stage| {
            stage.kubectl("create quota one-pod --hard=pods=1")?;
            stage.kubectl("wait quota/one-pod --for=jsonpath={.status.hard.pods}=1")?;
            stage.deploy(2, |_| {})
        },
        heal: |stage| stage.kubectl("delete quota one-pod"),
        ..WORKLOAD
    },
    Case {
        name: "taint",
        reason: "Tainted",
        cause: &["dedicated"],
        next: &["dedicated"],
        inject: |stage| {
            stage.kubectl("taint nodes --all dedicated=database:NoSchedule")?;
            stage.deploy(1, |pod| pod["nodeSelector"] = json!({}))
        },
        heal: |stage| stage.kubectl("taint nodes --all dedicated-"),
        ..WORKLOAD
    },
    Case {
        name: "dead-webhook",
        reason: "WebhookDown",
        cause: &["images.example.com"],
        next: &["server", "webhook"],
        inject: |stage| stage.create(WEBHOOK).and_then(|()| stage.deploy(1, |_| {})),
        heal: |stage| stage.kubectl("delete validatingwebhookconfiguration,service image-checks"),
        ..WORKLOAD
    },
    Case {
        name: "taken-port",
        reason: "PortTaken",
        cause: &["8080", "default/helper"],
        next: &["hostPort"],
        inject: |stage| {
            stage.run("exec sleep 1000000", take_the_port)?;
            stage.deploy(1, take_the_port)
        },
        heal: |stage| stage.kubectl("delete pod helper --wait=false"),
        ..WORKLOAD
    },
    Case {
        name: "bad-config",
        reason: "ConfigRefused",
        cause: &["VICTIM", "vm.swappiness"],
        next: &["podium machine apply VICTIM"],
        inject: |stage| {
            refused(stage.configure("  sysctls: {vm.swappiness: lots}\n"), "undone").map(drop)
        },
        heal: |stage| stage.configure("").map(drop),
        ..MACHINE
    },
    Case {
        name: "slow-disk",
        reason: "DiskSlow",
        cause: &["VICTIM", "/dev/vda"],
        next: &["disk", "VICTIM"],
        inject: |stage| {
            stage.kubectl("create configmap busy")?;
            stage.inject(&Fault::SlowDisk(stage.victim, Some(1)))
        },
        meanwhile: write_something,
        heal: |stage| stage.inject(&Fault::SlowDisk(stage.victim, None)),
        ..MACHINE
    },
    Case {
        name: "missing-driver",
        reason: "DriverMissing",
        cause: &["VICTIM", "10ec:8139"],
        next: &["image", "driver"],
        inject: |stage| stage.inject(&Fault::UnsupportedNic(stage.victim, true)),
        heal: |stage| stage.inject(&Fault::UnsupportedNic(stage.victim, false)),
        ..MACHINE
    },
    Case {
        name: "dead-dns",
        reason: "NameserversSilent",
        cause: &["VICTIM", "10.77.0.1"],
        next: &["nameservers", "VICTIM"],
        inject: |stage| {
            stage.run(ASK_FOR_NAMES, |_| {})?;
            stage.inject(&Fault::Names(false))
        },
        heal: |stage| stage.inject(&Fault::Names(true)),
        ..MACHINE
    },
];

const POLICY: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: pods-have-owners}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  validations:
  - expression: \"'owner' in object.metadata.labels\"
    message: every pod needs the label owner
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: pods-have-owners}
spec: {policyName: pods-have-owners, validationActions: [Deny]}
";

/// A webhook whose Service has no endpoints.
const WEBHOOK: &str = "
apiVersion: v1
kind: Service
metadata: {name: image-checks}
spec: {ports: [{port: 443}]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: image-checks}
webhooks:
- name: images.example.com
  clientConfig: {service: {namespace: default, name: image-checks}}
  rules: [{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  sideEffects: None
  admissionReviewVersions: [v1]
";

/// Queries a new name each time, to bypass the DNS cache.
const ASK_FOR_NAMES: &str =
    "n=0; while :; do n=$((n + 1)); nslookup -type=a host$n.example.org. >/dev/null; sleep 1; done";

fn image(pod: &mut Value, name: &str) {
    pod["containers"][0]["image"] = json!(name);
}

fn take_the_port(pod: &mut Value) {
    pod["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 8080}]);
}

/// Fills all but 200 MiB of 8 GiB from a pod that is exempt from eviction. An eviction would keep pods off the node for five minutes.
fn fill_the_disk(stage: &mut Fixture) -> anyhow::Result<()> {
    stage.run("exec sleep 1000000", |pod| {
        pod["priorityClassName"] = json!("system-node-critical");
        pod["volumes"] = json!([{"name": "fill", "emptyDir": {}}]);
        pod["containers"][0]["volumeMounts"] = json!([{"name": "fill", "mountPath": "/fill"}]);
    })?;
    stage.exec(
        "set -- $(df -Pk /fill | tail -n 1); fallocate -l $((($4 - 204800) * 1024)) /fill/all",
    )
}

fn between_followers(stage: &Fixture) -> Path {
    Path {
        from: LinkEnd::Machine(stage.victim),
        to: Some(LinkEnd::Machine(stage.other)),
        one_way: false,
    }
}

/// Skews the clock, which takes effect at the machine's next NTP poll.
fn set_the_clock_ahead(stage: &mut Fixture) -> anyhow::Result<()> {
    let victim = stage.victim;
    let is_the_step = |line: &str| {
        let by = line.split_once("it was off by ").and_then(|(_, rest)| rest.split(' ').next());
        by.and_then(|it| it.parse::<i64>().ok()).is_some_and(|by| by > 200_000)
    };
    ensure!(!stage.rig.console(victim).lines().any(is_the_step), "its clock was far off before");
    stage.inject(&Fault::Skew(victim, 300_000))?;
    stage.rig.until("the clock to be set", |rig| {
        Ok(rig.console(victim).lines().any(is_the_step).then_some(()))
    })
}

/// Generates I/O, because an idle disk is never detected as slow.
fn write_something(stage: &mut Fixture) -> anyhow::Result<()> {
    for _ in 0..2 {
        let now = jiff::Timestamp::now().to_string();
        let map = json!({"metadata": {"name": "busy"}, "data": {"now": now}});
        stage.ask("PUT", "/api/v1/namespaces/default/configmaps/busy", &map)?;
    }
    Ok(())
}
