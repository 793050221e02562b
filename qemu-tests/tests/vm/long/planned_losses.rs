//! Makes random changes to an application that reads the stored data of another, and compares `podium plan` with whether it
//! still gets that data after all pods are replaced.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use podium_client::conditions::is_ready;
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::scenario::volumes::claim;
use podium_qemu_tests::scenario::{Quote, Rig, native_options};
use serde_json::{Value, json};

use super::planned_changes::{Change, FAILURE_PERSISTENCE, build, choose, list_manifest};

const CHANGES: u64 = 60;
/// The pairs of applications that run at the same time.
const BATCH: u64 = 10;
const CHANGE_KINDS: u64 = 12;

struct Case {
    namespace: String,
    objects: Vec<Value>,
    change: Change,
    plan: Value,
    replaced_pods: Vec<Value>,
    failing_since: Option<Instant>,
}

#[test]
fn plans_predict_lost_data_and_broken_connections() -> anyhow::Result<()> {
    let mut rig = Rig::boot(&native_options("planned-losses", 1)?)?;
    let mut blocked = 0;
    for first_seed in (0..CHANGES).step_by(BATCH as usize) {
        let mut cases: Vec<Case> = (first_seed..first_seed + BATCH).map(generate).collect();
        run_batch(&mut rig, &mut cases)?;
        blocked += cases.iter().filter(|case| case.has_blocker()).count() as u64;
    }
    println!("{blocked} of {CHANGES} plans had a blocker");
    ensure!((CHANGES / 5..CHANGES * 4 / 5).contains(&blocked), "the changes are too one-sided");
    Ok(())
}

#[test]
fn data_beside_an_empty_claim_is_reported_and_saved_as_advised() -> anyhow::Result<()> {
    let mut rig = Rig::boot(&native_options("data-outside", 1)?)?;
    let script = "mkdir -p /app/state; head -c 100000 /dev/zero > /app/state/db; \
        while sleep 1; do echo row >> /app/state/db; done";
    let mut ledger = build_deployment("default", "ledger", script);
    add_volume(&mut ledger, "data");
    rig.apply(&claim("data", "local", "16Mi", ""))?;
    rig.apply(&ledger.to_string())?;
    let trouble = rig.until("a warning about the data", |rig| {
        let troubles = rig.list("/apis/podium.dev/v1/namespaces/default/troubles")?;
        let is_wanted =
            |it: &Value| it["reason"] == "DataOutsideVolume" && it["severity"] == "Warning";
        Ok(troubles.into_iter().find(is_wanted))
    })?;

    *container_of(&mut ledger).pointer_mut("/volumeMounts/0/mountPath").context("no mount")? =
        json!("/app/state");
    let change = Change::Apply(vec![ledger]);
    let plan = change.plan(&rig, "default")?;
    ensure!(plan["blockers"].to_string().contains("DataOutsideVolume"), "{plan}");

    let advice = trouble["next"].as_str().context("no advice")?;
    let command = advice.split('`').nth(1).context("no command")?;
    let directory = tempfile::tempdir()?;
    let saved = directory.path().join("saved");
    let command = command.replace("./saved", &saved.display().to_string());
    rig.kubectl.run(&command.split(' ').skip(1).collect::<Vec<_>>())?;
    ensure!(std::fs::read(saved.join("db"))?.len() > 100_000, "the copy is incomplete");

    change.make(&rig, "default")?;
    rig.until("the finding to end", |rig| Ok(rig.podium(&["why", "deployment/ledger"]).ok()))?;
    Ok(())
}

#[test]
fn image_that_the_registry_lacks_is_a_blocker() -> anyhow::Result<()> {
    let rig = Rig::boot(&native_options("planned-image", 1)?)?;
    for (image, is_blocked) in [("busybox", false), ("busybox:absent", true), ("Not Valid", true)] {
        let mut store = build_deployment("default", "store", "exec sleep 100000");
        container_of(&mut store)["image"] = json!(image);
        let plan = Change::Apply(vec![store]).plan(&rig, "default")?;
        ensure!((plan["blockers"][0]["reason"] == "PullFailed") == is_blocked, "{image}: {plan}");
    }
    Ok(())
}

#[test]
fn lasting_connection_failures_are_a_warning_until_they_end() -> anyhow::Result<()> {
    let mut rig = Rig::boot(&native_options("failing-lookups", 1)?)?;
    let script = "until wget -qO- http://store.default.svc.cluster.local.:8080/; do sleep 1; done; exec sleep 100000";
    rig.apply(&build_deployment("default", "front", script).to_string())?;
    let why = ["why", "deployment/front"];
    let wait_for_warning = |rig: &mut Rig| {
        rig.until("a warning", |rig| {
            let report = rig.podium_output(&why)?;
            anyhow::ensure!(report.contains("Warning: DependencyFailing"), "{report}");
            Ok(rig.podium(&why).is_err().then_some(report))
        })
    };
    let report = wait_for_warning(&mut rig)?;
    let advice = Quote(
        "If this is intended: `kubectl annotate pod {pod} -n {namespace} {ACKNOWLEDGED}={REASON}`",
    );
    rig.follow(&advice.find_in(&report)?)?;
    rig.podium(&why)?;
    rig.kubectl.run(&["annotate", "pods", "--all", "podium.dev/acknowledged-"])?;
    wait_for_warning(&mut rig)?;

    let server = "mkdir /www; echo up > /www/index.html; exec httpd -f -p 8080 -h /www";
    rig.apply(&build_deployment("default", "store", server).to_string())?;
    rig.kubectl.run(&["expose", "deployment/store", "--port=8080"])?;
    rig.until("the warning to end", |rig| Ok(rig.podium(&why).ok())).map(drop)
}

fn run_batch(rig: &mut Rig, cases: &mut [Case]) -> anyhow::Result<()> {
    let objects: Vec<Value> = cases.iter().flat_map(|case| case.objects.clone()).collect();
    rig.apply(&list_manifest(&objects))?;
    for case in cases.iter_mut() {
        let namespace = case.namespace.clone();
        rig.until(&format!("{namespace} to serve its data"), |rig| {
            rig.shell(&namespace, "deployment/store", &format!("echo {namespace} > /data/owner"))?;
            Ok((case.is_settled(rig)? && case.gets_data(rig)).then_some(()))
        })?;
        case.plan = case.change.plan(rig, &namespace)?;
        let pods = case.list_pods(rig)?;
        case.replaced_pods = pods.iter().map(|pod| pod["metadata"]["uid"].clone()).collect();
        case.change.make(rig, &namespace)?;
        rig.kubectl_in(&namespace, &["delete", "pods", "--all", "--wait=false"])?;
    }
    for case in cases.iter_mut() {
        let what = format!("the outcome of {:?}, which was planned as {}", case.change, case.plan);
        rig.until(&what, |rig| Ok(case.is_confirmed(rig)?.then_some(())))?;
    }
    let mut arguments = vec!["delete", "namespace", "--wait=false"];
    arguments.extend(cases.iter().map(|case| case.namespace.as_str()));
    rig.kubectl.run(&arguments).map(drop)
}

impl Case {
    fn has_blocker(&self) -> bool {
        self.plan["blockers"] != json!([])
    }

    fn list_pods(&self, rig: &mut Rig) -> anyhow::Result<Vec<Value>> {
        rig.list(&format!("/api/v1/namespaces/{}/pods", self.namespace))
    }

    /// Whether the client has a pod, and all pods are new and ready.
    fn is_settled(&self, rig: &mut Rig) -> anyhow::Result<bool> {
        let pods = self.list_pods(rig)?;
        let is_new_and_ready = |pod: &Value| {
            is_ready(pod)
                && pod["metadata"]["deletionTimestamp"].is_null()
                && !self.replaced_pods.contains(&pod["metadata"]["uid"])
        };
        let has_client = pods.iter().any(|pod| pod["metadata"]["labels"]["app"] == "front");
        Ok(has_client && pods.iter().all(is_new_and_ready))
    }

    fn gets_data(&self, rig: &Rig) -> bool {
        let fetch = "timeout 2 wget -qO- \"$STORE_URL/owner\"";
        let answer = rig.shell(&self.namespace, "deployment/front", fetch);
        answer.is_ok_and(|text| text.trim() == self.namespace)
    }

    fn is_confirmed(&mut self, rig: &mut Rig) -> anyhow::Result<bool> {
        let works = self.is_settled(rig)?.then(|| self.gets_data(rig));
        if !self.has_blocker() {
            return Ok(works == Some(true));
        }
        if works != Some(false) {
            self.failing_since = None;
            return Ok(false);
        }
        Ok(self.failing_since.get_or_insert_with(Instant::now).elapsed() >= FAILURE_PERSISTENCE)
    }
}

fn generate(seed: u64) -> Case {
    let mut rng = Rng::new(seed);
    let namespace = format!("loss-{seed}");
    let build_claim = |name: &str| {
        let resources = json!({"requests": {"storage": "16Mi"}});
        let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "local", "resources": resources});
        build(&namespace, "v1", "PersistentVolumeClaim", name, json!({"spec": spec}))
    };
    let build_service = |name: &str, app: &str, port: u16| {
        let spec = json!({"selector": {"app": app}, "ports": [{"name": "http", "port": port, "targetPort": 8080}]});
        build(&namespace, "v1", "Service", name, json!({"spec": spec}))
    };
    let build_settings = |url: &str| {
        build(&namespace, "v1", "ConfigMap", "settings", json!({"data": {"STORE_URL": url}}))
    };
    let host =
        choose(&mut rng, &["store".to_owned(), format!("store.{namespace}.svc.cluster.local")]);
    let url = format!("http://{host}");
    let mut store =
        build_deployment(&namespace, "store", "mkdir -p /data; exec httpd -f -p 8080 -h /data");
    add_volume(&mut store, "data");
    let mut front = build_deployment(&namespace, "front", "exec sleep 100000");
    match rng.below(2) {
        0 => container_of(&mut front)["env"] = json!([{"name": "STORE_URL", "value": url}]),
        _ => container_of(&mut front)["envFrom"] = json!([{"configMapRef": {"name": "settings"}}]),
    }
    let objects = vec![
        build(&namespace, "v1", "Namespace", &namespace, json!({})),
        build_claim("data"),
        build_settings(&url),
        build_service("store", "store", 80),
        build_service("spare", "store", 80),
        store.clone(),
        front,
    ];
    let change = match seed % CHANGE_KINDS {
        0 => {
            container_of(&mut store)["volumeMounts"][0]["mountPath"] =
                json!(choose(&mut rng, &["/data/", "/srv"]));
            Change::Apply(vec![store])
        }
        1 => {
            container_of(&mut store)["volumeMounts"][0]["subPath"] =
                json!(choose(&mut rng, &["", "files"]));
            Change::Apply(vec![store])
        }
        2 => {
            add_volume(&mut store, "other");
            Change::Apply(vec![build_claim("other"), store])
        }
        3 => {
            let volume = &mut store["spec"]["template"]["spec"]["volumes"][0];
            match rng.below(2) {
                0 => *volume = json!({"name": "files", "emptyDir": {}}),
                _ => volume["name"] = json!("files"),
            }
            container_of(&mut store)["volumeMounts"][0]["name"] = json!("files");
            Change::Apply(vec![store])
        }
        4 => Change::Apply(vec![build_service(choose(&mut rng, &["store", "spare"]), "store", 81)]),
        5 => Change::Apply(vec![build_service("store", choose(&mut rng, &["store", "shop"]), 80)]),
        6 => Change::DeleteManifests(vec![build_service(
            choose(&mut rng, &["store", "spare"]),
            "store",
            80,
        )]),
        7 => Change::Apply(vec![build_settings(choose(
            &mut rng,
            &["http://spare", "http://stor", "http://spare:81"],
        ))]),
        8 | 9 => Change::Apply(vec![generate_policy(&mut rng, &namespace)]),
        10 => {
            store["spec"]["replicas"] = json!(choose(&mut rng, &[0, 1]));
            store["spec"]["template"]["metadata"]["labels"]["version"] = json!("2");
            Change::Apply(vec![store])
        }
        _ => Change::DeleteManifests(vec![choose(
            &mut rng,
            &[store, build_service("spare", "store", 80)],
        )]),
    };
    Case {
        namespace,
        objects,
        change,
        plan: Value::Null,
        replaced_pods: Vec::new(),
        failing_since: None,
    }
}

fn generate_policy(rng: &mut Rng, namespace: &str) -> Value {
    let select = |app: &str| json!({"matchLabels": {"app": app}});
    let ports = json!([{"port": choose(rng, &[80, 8080, 8080])}]);
    let spec = if rng.below(2) == 0 {
        let from = json!([{"podSelector": select(choose(rng, &["front", "front", "shop"]))}]);
        json!({"podSelector": select("store"), "ingress": [{"from": from, "ports": ports}]})
    } else {
        let mut egress = vec![json!({"to": [{"podSelector": select("store")}], "ports": ports})];
        if rng.below(3) > 0 {
            egress.push(json!({"ports": [{"port": 53, "protocol": "UDP"}, {"port": 53}]}));
        }
        json!({"podSelector": select("front"), "policyTypes": ["Egress"], "egress": egress})
    };
    build(namespace, "networking.k8s.io/v1", "NetworkPolicy", "rules", json!({"spec": spec}))
}

fn build_deployment(namespace: &str, name: &str, script: &str) -> Value {
    let container = json!({"name": "main", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", script]});
    let pod = json!({"terminationGracePeriodSeconds": 1, "containers": [container]});
    let labels = json!({"app": name});
    let spec = json!({
        "strategy": {"type": "Recreate"}, "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": pod},
    });
    build(namespace, "apps/v1", "Deployment", name, json!({"spec": spec}))
}

/// Mounts a PVC at `/data`, in place of any other volume.
fn add_volume(deployment: &mut Value, claim: &str) {
    deployment["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]);
    container_of(deployment)["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
}

fn container_of(deployment: &mut Value) -> &mut Value {
    &mut deployment["spec"]["template"]["spec"]["containers"][0]
}
