//! Makes random changes to running applications, and compares `podium plan` and `podium why` with what happens when the pods are replaced.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_client::conditions::is_ready;
use podium_client::https::HttpsClient;
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::scenario::{Rig, native_options};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

const CHANGES: u64 = 200;
/// The applications that run at the same time.
const BATCH: u64 = 10;
/// An application counts as broken once it has shown a failure for this long. A quota may refuse a pod just once, while another ends.
pub(super) const FAILURE_PERSISTENCE: Duration = Duration::from_secs(5);
const FAILURE_EVENTS: [&str; 3] = ["FailedCreate", "FailedMount", "FailedScheduling"];

#[derive(Debug)]
pub(super) enum Change {
    Apply(Vec<Value>),
    Delete(String),
    DeleteManifests(Vec<Value>),
}

/// One application in a namespace of its own, whose name is also that of its cluster-scoped objects and its node label.
struct Case {
    namespace: String,
    objects: Vec<Value>,
    change: Change,
    replicas_after: usize,
    plan: Value,
    replaced_pods: Vec<Value>,
    failing_since: Option<Instant>,
}

#[test]
fn plans_predict_whether_replaced_pods_start() -> anyhow::Result<()> {
    let mut rig = Rig::boot(&native_options("planned-changes", 1)?)?;
    let api = rig.cluster.api_of(0)?;
    let mut blocked = 0;
    for first_seed in (0..CHANGES).step_by(BATCH as usize) {
        let mut cases: Vec<Case> = (first_seed..first_seed + BATCH).map(generate).collect();
        run_batch(&mut rig, &api, &mut cases)?;
        blocked += cases.iter().filter(|case| case.has_blocker()).count();
    }
    println!("{blocked} of {CHANGES} plans had a blocker");
    ensure!(
        (CHANGES / 5..CHANGES * 4 / 5).contains(&(blocked as u64)),
        "the changes are too one-sided"
    );
    Ok(())
}

fn run_batch(rig: &mut Rig, api: &HttpsClient, cases: &mut [Case]) -> anyhow::Result<()> {
    let namespaces: Vec<String> = cases.iter().map(|case| case.namespace.clone()).collect();
    let labels: serde_json::Map<_, _> =
        namespaces.iter().map(|name| (name.clone(), json!("yes"))).collect();
    rig.kubectl.run(&[
        "patch",
        "node",
        "n1",
        "-p",
        &json!({"metadata": {"labels": labels}}).to_string(),
    ])?;
    rig.apply(&list_manifest(
        &cases.iter().flat_map(|case| case.objects.clone()).collect::<Vec<_>>(),
    ))?;
    for case in cases.iter_mut() {
        rig.until(&format!("{} to start", case.namespace), |_| {
            Ok(case.works(api, 1)?.then_some(()))
        })?;
        case.plan = case.change.plan(rig, &case.namespace)?;
        case.replaced_pods =
            case.list(api, "pods")?.iter().map(|pod| pod["metadata"]["uid"].clone()).collect();
        case.change.make(rig, &case.namespace)?;
        // `podium why` sees the obstacle while the old pods still run.
        rig.until(&case.describe("`podium why` to agree"), |_| {
            Ok((case.has_warning(api)? == case.has_blocker()).then_some(()))
        })?;
        rig.kubectl_in(&case.namespace, &["delete", "pods", "--all", "--wait=false"])?;
    }
    rig.until("the predicted outcomes", |_| {
        let pending: Vec<_> = cases.iter_mut().filter_map(|case| case.confirm(api).err()).collect();
        ensure!(pending.is_empty(), "{pending:#?}");
        Ok(Some(()))
    })?;
    let arguments = ["delete", "namespace", "--wait=false"]
        .into_iter()
        .chain(namespaces.iter().map(String::as_str));
    rig.kubectl.run(&arguments.collect::<Vec<_>>())?;
    rig.kubectl
        .run(&["delete", "validatingadmissionpolicies,validatingadmissionpolicybindings", "--all"])
        .map(drop)
}

impl Change {
    /// Returns the JSON output of `podium plan`.
    pub(super) fn plan(&self, rig: &Rig, namespace: &str) -> anyhow::Result<Value> {
        let file = self.write_manifests()?;
        let mut podium = Command::new(std::env::var_os("PODIUM").context("PODIUM is not set")?);
        podium.arg("plan").args(self.list_arguments(&file));
        podium.args(["-n", namespace, "-o", "json", "--kubeconfig"]);
        let output = podium.arg(rig.cluster.layout().kubeconfig()).output()?;
        serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))
    }

    pub(super) fn make(&self, rig: &Rig, namespace: &str) -> anyhow::Result<()> {
        let file = self.write_manifests()?;
        let mut arguments = self.list_arguments(&file);
        arguments.push("--wait=false");
        rig.kubectl_in(namespace, &arguments).map(drop)
    }

    fn write_manifests(&self) -> anyhow::Result<NamedTempFile> {
        let file = NamedTempFile::new()?;
        if let Self::Apply(objects) | Self::DeleteManifests(objects) = self {
            std::fs::write(&file, list_manifest(objects))?;
        }
        Ok(file)
    }

    /// `podium plan` and kubectl take the same arguments.
    fn list_arguments<'a>(&'a self, file: &'a NamedTempFile) -> Vec<&'a str> {
        let path = file.path().to_str().expect("a UTF-8 path");
        match self {
            Self::Apply(_) => vec!["apply", "-f", path],
            Self::Delete(object) => vec!["delete", object],
            Self::DeleteManifests(_) => vec!["delete", "-f", path],
        }
    }
}

impl Case {
    fn has_blocker(&self) -> bool {
        self.plan["blockers"] != json!([])
    }

    fn describe(&self, what: &str) -> String {
        format!("{what} in {}: {:?} was planned as {}", self.namespace, self.change, self.plan)
    }

    fn list(&self, api: &HttpsClient, resource: &str) -> anyhow::Result<Vec<Value>> {
        let group = if resource == "troubles" { "apis/podium.dev" } else { "api" };
        let list =
            api.get(&format!("/{group}/v1/namespaces/{}/{resource}", self.namespace))?.json()?;
        Ok(serde_json::from_value(list["items"].clone())?)
    }

    fn has_warning(&self, api: &HttpsClient) -> anyhow::Result<bool> {
        Ok(self.list(api, "troubles")?.iter().any(|trouble| trouble["severity"] != "Waiting"))
    }

    fn works(&self, api: &HttpsClient, replicas: usize) -> anyhow::Result<bool> {
        let pods = self.list(api, "pods")?;
        let is_new_and_ready = |pod: &Value| {
            is_ready(pod)
                && pod["metadata"]["deletionTimestamp"].is_null()
                && !self.replaced_pods.contains(&pod["metadata"]["uid"])
        };
        Ok(pods.len() == replicas && pods.iter().all(is_new_and_ready))
    }

    fn shows_failure(&self, api: &HttpsClient) -> anyhow::Result<bool> {
        let pods = self.list(api, "pods")?;
        if pods.iter().any(|pod| self.replaced_pods.contains(&pod["metadata"]["uid"])) {
            return Ok(false);
        }
        let events = self.list(api, "events")?;
        Ok(json!(pods).to_string().contains("CreateContainerConfigError")
            || events
                .iter()
                .any(|event| FAILURE_EVENTS.iter().any(|reason| event["reason"] == *reason)))
    }

    /// Fails until the predicted outcome has occurred.
    fn confirm(&mut self, api: &HttpsClient) -> anyhow::Result<()> {
        let works = self.works(api, self.replicas_after)?;
        if !self.has_blocker() {
            ensure!(works, self.describe("a pod does not start"));
            return Ok(());
        }
        if works || !self.shows_failure(api)? {
            self.failing_since = None;
            anyhow::bail!(self.describe("no failure"));
        }
        let failing_since = *self.failing_since.get_or_insert_with(Instant::now);
        ensure!(failing_since.elapsed() >= FAILURE_PERSISTENCE, self.describe("a short failure"));
        Ok(())
    }
}

pub(super) fn list_manifest(objects: &[Value]) -> String {
    json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()
}

pub(super) fn choose<T: Clone>(rng: &mut Rng, options: &[T]) -> T {
    options[rng.below(options.len() as u64) as usize].clone()
}

pub(super) fn build(
    namespace: &str,
    version: &str,
    kind: &str,
    name: &str,
    mut fields: Value,
) -> Value {
    fields["apiVersion"] = json!(version);
    fields["kind"] = json!(kind);
    fields["metadata"]["name"] = json!(name);
    if !matches!(kind, "Namespace" | "Node" | "PriorityClass") && !kind.starts_with("Validating") {
        fields["metadata"]["namespace"] = json!(namespace);
    }
    fields
}

fn build_config(namespace: &str, kind: &str, keys: &[&str]) -> Value {
    let data: serde_json::Map<_, _> =
        keys.iter().map(|key| ((*key).to_owned(), json!("dmFsdWU="))).collect();
    build(namespace, "v1", kind, "settings", json!({"data": data}))
}

fn generate(seed: u64) -> Case {
    let mut rng = Rng::new(seed);
    let namespace = format!("change-{seed}");
    let kind = choose(&mut rng, &["Deployment", "Deployment", "StatefulSet", "DaemonSet"]);
    let mut workload = generate_workload(&mut rng, &namespace, kind, &["a", "b"]);
    let mut objects = vec![
        build(&namespace, "v1", "Namespace", &namespace, json!({})),
        build(&namespace, "v1", "ServiceAccount", "robot", json!({})),
        build(&namespace, "scheduling.k8s.io/v1", "PriorityClass", &namespace, json!({"value": 0})),
        build_config(&namespace, "ConfigMap", &["a", "b"]),
        build_config(&namespace, "Secret", &["a", "b"]),
    ];
    let mut replicas_after = 1;
    let change = match rng.below(14) {
        0 if kind != "DaemonSet" => {
            objects.push(build(
                &namespace,
                "v1",
                "ResourceQuota",
                "pods",
                json!({"spec": {"hard": {"pods": "2"}}}),
            ));
            replicas_after = choose(&mut rng, &[2, 3]);
            let mut scaled = workload.clone();
            scaled["spec"]["replicas"] = json!(replicas_after);
            Change::Apply(vec![scaled])
        }
        1 => {
            let spec = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "local", "resources": {"requests": {"storage": "16Mi"}}});
            objects.push(build(
                &namespace,
                "v1",
                "PersistentVolumeClaim",
                "data",
                json!({"spec": spec}),
            ));
            let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data"}});
            workload["spec"]["template"]["spec"]["volumes"] = json!([volume]);
            Change::Delete("pvc/data".to_owned())
        }
        2 | 3 => {
            Change::Apply(vec![generate_workload(&mut rng, &namespace, kind, &["a", "b", "c"])])
        }
        _ => generate_side_change(&mut rng, &namespace, kind),
    };
    objects.push(workload);
    Case {
        namespace,
        objects,
        change,
        replicas_after,
        plan: Value::Null,
        replaced_pods: Vec::new(),
        failing_since: None,
    }
}

/// Changes another object than the workload.
fn generate_side_change(rng: &mut Rng, namespace: &str, kind: &str) -> Change {
    let object = match rng.below(10) {
        0..=2 => {
            let class = format!("priorityclass/{namespace}");
            let objects = ["configmap/settings", "secret/settings", "serviceaccount/robot", &class];
            return Change::Delete(choose(rng, &objects).to_owned());
        }
        3 => return Change::Apply(generate_policy(rng, namespace).into()),
        4 => {
            let level = choose(rng, &["baseline", "restricted", "restricted"]);
            let labels = json!({"pod-security.kubernetes.io/enforce": level});
            build(namespace, "v1", "Namespace", namespace, json!({"metadata": {"labels": labels}}))
        }
        5 => {
            let limits = [
                json!({"pods": "0"}),
                json!({"pods": "1"}),
                json!({"requests.cpu": "5m"}),
                json!({"requests.cpu": "1"}),
            ];
            build(
                namespace,
                "v1",
                "ResourceQuota",
                "quota",
                json!({"spec": {"hard": choose(rng, &limits)}}),
            )
        }
        6 => {
            let limit = json!({"type": "Container", "min": {"cpu": choose(rng, &["5m", "20m"])}});
            build(namespace, "v1", "LimitRange", "range", json!({"spec": {"limits": [limit]}}))
        }
        // A DaemonSet would just leave the node.
        7 if kind != "DaemonSet" => {
            build(namespace, "v1", "Node", "n1", json!({"metadata": {"labels": {namespace: "no"}}}))
        }
        _ => {
            let keys: &[&str] = choose(rng, &[&["a"][..], &["b", "c"], &["a", "b", "c"], &["c"]]);
            build_config(namespace, choose(rng, &["ConfigMap", "Secret"]), keys)
        }
    };
    Change::Apply(vec![object])
}

fn generate_policy(rng: &mut Rng, namespace: &str) -> [Value; 2] {
    let version = "admissionregistration.k8s.io/v1";
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]});
    let expression = choose(
        rng,
        &["object.spec.serviceAccountName != 'default'", "has(object.spec.nodeSelector)"],
    );
    let policy = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": expression}]});
    let binding = json!({
        "policyName": namespace, "validationActions": [choose(rng, &["Deny", "Deny", "Warn"])],
        "matchResources": {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}}},
    });
    [
        build(namespace, version, "ValidatingAdmissionPolicy", namespace, json!({"spec": policy})),
        build(
            namespace,
            version,
            "ValidatingAdmissionPolicyBinding",
            namespace,
            json!({"spec": binding}),
        ),
    ]
}

fn generate_workload(rng: &mut Rng, namespace: &str, kind: &str, keys: &[&str]) -> Value {
    let script = "trap exit TERM; sleep 100000 & wait";
    let container = json!({"name": "main", "image": "busybox", "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", script]});
    let mut pod =
        json!({"terminationGracePeriodSeconds": 1, "containers": [container], "volumes": []});
    let restricted = json!({
        "runAsNonRoot": true, "runAsUser": 1000, "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    });
    for (field, value) in
        [("securityContext", restricted), ("resources", json!({"requests": {"cpu": "10m"}}))]
    {
        if rng.below(2) == 0 {
            pod["containers"][0][field] = value;
        }
    }
    for (field, value) in [
        ("serviceAccountName", json!("robot")),
        ("priorityClassName", json!(namespace)),
        ("nodeSelector", json!({namespace: "yes"})),
    ] {
        if rng.below(2) == 0 {
            pod[field] = value;
        }
    }
    for source in ["configMap", "secret"] {
        add_reference(rng, &mut pod, source, keys);
    }
    let template = json!({"metadata": {"labels": {"app": "web"}}, "spec": pod});
    build(
        namespace,
        "apps/v1",
        kind,
        "web",
        json!({"spec": {"selector": {"matchLabels": {"app": "web"}}, "template": template}}),
    )
}

/// Makes the pod use a ConfigMap or Secret in one of the possible ways, or not at all.
fn add_reference(rng: &mut Rng, pod: &mut Value, source: &str, keys: &[&str]) {
    let key = choose(rng, keys);
    let mut reference = json!({"name": "settings", "optional": rng.below(4) == 0});
    let volume_name = source.to_lowercase();
    let (list, item) = match rng.below(6) {
        0 => ("/containers/0/envFrom", json!({format!("{source}Ref"): reference})),
        1 | 2 => {
            reference["key"] = json!(key);
            (
                "/containers/0/env",
                json!({"name": source, "valueFrom": {format!("{source}KeyRef"): reference}}),
            )
        }
        3 => {
            reference["items"] = json!([{"key": key, "path": "file"}]);
            (
                "/volumes",
                json!({"name": volume_name, "projected": {"sources": [{source: reference}]}}),
            )
        }
        4 if source == "secret" => (
            "/volumes",
            json!({"name": volume_name, source: {"secretName": "settings", "optional": reference["optional"]}}),
        ),
        4 => ("/volumes", json!({"name": volume_name, source: reference})),
        _ => return,
    };
    let (parent, field) = list.rsplit_once('/').expect("a JSON pointer");
    let list = &mut pod.pointer_mut(parent).expect("a part of the pod")[field];
    let mut items = list.as_array().cloned().unwrap_or_default();
    items.push(item);
    *list = items.into();
}
