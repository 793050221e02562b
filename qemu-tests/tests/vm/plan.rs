//! Compares `podium plan` with reality: plans an action on a random native cluster, performs it with kubectl or a power cut, and reads
//! the outcome from the Kubernetes API.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_client::conditions::is_ready;
use podium_client::https::HttpsClient;
use podium_local_cluster::links::machine_name;
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::scenario::{Rig, native_options, refused};
use serde_json::{Value, json};

const PODS: &str = "/api/v1/namespaces/default/pods";
/// An extended resource of which every node has ten, so that capacity does not depend on the host.
const SLOTS: &str = "example.com/slots";

mod native {
    #[test]
    fn plan_predicts_a_blocked_drain() -> anyhow::Result<()> {
        super::compare(3).map(drop)
    }
}

mod long {
    /// Odd seeds have a planted blocker. Prints how many replacement pods ran on the predicted node.
    #[test]
    fn plans_match_fifty_random_clusters() {
        let results: Vec<_> = std::thread::scope(|scope| {
            let run = |first| {
                (first..50).step_by(4).map(|seed| (seed, super::compare(seed))).collect::<Vec<_>>()
            };
            let threads = [0, 1, 2, 3].map(|first| scope.spawn(move || run(first)));
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        });
        let counts = results.iter().filter_map(|(_, result)| result.as_ref().ok());
        let (placed, misplaced) = counts.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
        println!("{misplaced} of {placed} new pods ran on another node than predicted");
        let failures: Vec<_> = results.iter().filter(|(_, result)| result.is_err()).collect();
        assert!(failures.is_empty(), "{failures:#?}");
    }
}

/// The state of the namespace `default`.
#[derive(Debug, Default, PartialEq)]
struct Outcome {
    /// The number of Ready pods by application and node.
    ready: BTreeMap<String, BTreeMap<String, u64>>,
    /// Pairs of a blocker's reason and an application.
    blockers: BTreeSet<(String, String)>,
}

/// Runs one case. Returns the number of new pods, and the number of them that ran on another node than predicted.
fn compare(seed: u64) -> anyhow::Result<(usize, u64)> {
    let mut rng = Rng::new(seed);
    let action = ["drain", "lose", "apply"][seed as usize % 3];
    let workers = rng.below(3) as u16;
    let mut options = native_options(&format!("plan-{seed}"), 3 + workers)?;
    options.expect = Some(3);
    options.edit_config = |config| config.cluster.voters = Some(3);
    options.edit_machine_config =
        |machine, config| config.cluster.expect = Some(if machine < 3 { 3 } else { 0 });
    let mut rig = Rig::boot(&options)?;
    rig.wait_for_voters(&[0, 1, 2])?;
    let victim = rng.below(3 + u64::from(workers)) as u16;
    let (node, api) = (machine_name(victim), rig.cluster.api_of((victim + 1) % 3)?);
    let capacity =
        json!({"status": {"capacity": {SLOTS: "10"}, "allocatable": {SLOTS: "10"}}}).to_string();
    for name in (0..3 + workers).map(machine_name) {
        rig.kubectl.run(&["patch", "node", &name, "--subresource=status", "-p", &capacity])?;
    }
    let (initial, change) = generate(&mut rng, action, &node, (seed % 2 == 1).then_some(seed / 6));
    rig.apply(&initial)?;
    let before = settle(&mut rig, &api, "apply", &node, &|it| it.blockers.is_empty())?;

    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, &change)?;
    let subject = if action == "apply" {
        format!("--filename={}", file.path().display())
    } else {
        node.clone()
    };
    let mut podium = Command::new(std::env::var_os("PODIUM").context("PODIUM is not set")?);
    podium
        .args(["plan", action, &subject, "-o", "json", "--kubeconfig"])
        .arg(rig.cluster.layout().kubeconfig());
    let output = podium.output()?;
    let denied = rig.kubectl.run(&["--as=stranger", "get", "--raw", "/podium/v1/fault-tolerance"]);
    refused(denied, "cannot list resource \"pods\"")?;
    ensure!(output.status.code() == Some(if seed % 2 == 1 { 6 } else { 0 }), "{output:?}");
    let plan: Value = serde_json::from_slice(&output.stdout)?;
    let mut predicted = before;
    for workload in list(&plan["workloads"]) {
        predicted.ready.insert(
            application(&workload["workload"]),
            serde_json::from_value(workload["nodes"].clone())?,
        );
    }
    predicted.ready.retain(|_, nodes| !nodes.is_empty());
    predicted.blockers = list(&plan["blockers"])
        .iter()
        .map(|it| (text(&it["reason"]), application(&it["object"])))
        .collect();

    match action {
        "drain" => drop(rig.kubectl.run(&["cordon", &node])?),
        "lose" => rig.cluster.machine(victim).cut_power()?,
        _ => drop(rig.apply(&change)?),
    }
    let totals = |it: &Outcome| {
        it.ready
            .iter()
            .map(|(app, nodes)| (app.clone(), nodes.values().sum()))
            .collect::<Vec<(_, u64)>>()
    };
    let matches =
        |it: &Outcome| it.blockers == predicted.blockers && totals(it) == totals(&predicted);
    let actual = settle(&mut rig, &api, action, &node, &matches)
        .with_context(|| format!("{action} {node}: {plan}"))?;
    let surplus = |(app, nodes): (&String, &BTreeMap<String, u64>)| -> u64 {
        nodes
            .iter()
            .map(|(node, count)| {
                count.saturating_sub(*predicted.ready[app].get(node).unwrap_or(&0))
            })
            .sum()
    };
    let placed = list(&plan["pods"]).iter().filter(|it| it["to"].is_string()).count();
    let misplaced = actual.ready.iter().map(surplus).sum();
    println!(
        "seed {seed}: {action}, blockers {:?}, {misplaced} of {placed} pods on another node",
        actual.blockers
    );
    Ok((placed, misplaced))
}

/// Returns the initial manifests and those to apply. `blocker` selects the blocker to plant.
fn generate(rng: &mut Rng, action: &str, node: &str, blocker: Option<u64>) -> (String, String) {
    let object = |version: &str, kind: &str, name: &str, spec: Value| json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec});
    let workload = |kind: &str, name: &str, replicas: u64, slots: u64, mut pod: Value| {
        let script = "trap exit TERM; sleep 100000 & wait";
        pod["containers"] = json!([{"name": "main", "image": "busybox", "command": ["sh", "-c", script], "resources": {"limits": {SLOTS: slots}}}]);
        pod["terminationGracePeriodSeconds"] = json!(1);
        let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod});
        object(
            "apps/v1",
            kind,
            name,
            json!({"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}),
        )
    };
    let service = |name: &str, app: &str| {
        object("v1", "Service", name, json!({"selector": {"app": app}, "ports": [{"port": 80}]}))
    };
    let budget = |name: &str, limit: u64| {
        object(
            "policy/v1",
            "PodDisruptionBudget",
            name,
            json!({"maxUnavailable": limit, "selector": {"matchLabels": {"app": name}}}),
        )
    };
    let (mut initial, mut change) = (Vec::new(), Vec::new());
    for name in (0..2 + rng.below(2)).map(|number| format!("app{number}")) {
        let kind = if action != "lose" && rng.below(3) == 0 { "StatefulSet" } else { "Deployment" };
        initial.extend([
            workload(kind, &name, 1 + rng.below(4), rng.below(2), json!({})),
            service(&name, &name),
        ]);
        initial.extend((rng.below(2) == 0).then(|| budget(&name, 1)));
        change.push(workload(kind, &name, 1 + rng.below(4), rng.below(2), json!({})));
    }
    let pinned = |kind| {
        workload(kind, "planted", 1, 0, json!({"nodeSelector": {"kubernetes.io/hostname": node}}))
    };
    match (action, blocker) {
        (_, None) => {}
        ("drain", Some(it)) if it % 2 == 0 => {
            initial.extend([pinned("Deployment"), budget("planted", 0)]);
        }
        ("lose", Some(it)) if it % 2 == 0 => initial.push(pinned("StatefulSet")),
        ("drain" | "lose", _) => {
            initial.extend([pinned("Deployment"), service("planted", "planted")]);
        }
        (_, Some(it)) if it % 3 == 0 => change.push(service("app0", "misspelled")),
        (_, Some(it)) if it % 3 == 1 => {
            change = vec![workload("Deployment", "planted", 6, 6, json!({}))];
        }
        _ => {
            initial.push(object("v1", "ResourceQuota", "pods", json!({"hard": {"pods": "13"}})));
            change = vec![workload("Deployment", "planted", 13, 0, json!({}))];
        }
    }
    [initial, change]
        .map(|items| json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())
        .into()
}

/// Waits until the outcome is the expected one and has stopped changing.
fn settle(
    rig: &mut Rig,
    api: &HttpsClient,
    action: &str,
    node: &str,
    is_expected: &dyn Fn(&Outcome) -> bool,
) -> anyhow::Result<Outcome> {
    let mut last: Option<(Outcome, Instant)> = None;
    rig.until("the expected outcome", |_| {
        let previous = last.take();
        let outcome = observe(api, action, node)?;
        ensure!(is_expected(&outcome), "{outcome:?}");
        let since =
            previous.filter(|(it, _)| *it == outcome).map_or_else(Instant::now, |(_, since)| since);
        last = Some((outcome, since));
        Ok(last.take_if(|_| since.elapsed() > Duration::from_secs(2)).map(|(outcome, _)| outcome))
    })
}

/// Reads the outcome, and fails while a pod is starting or stopping. During a drain, it also evicts the node's pods.
fn observe(api: &HttpsClient, action: &str, node: &str) -> anyhow::Result<Outcome> {
    let (mut outcome, mut is_busy) = (Outcome::default(), false);
    let mut block = |reason: &str, object: &Value| {
        outcome.blockers.insert((reason.to_owned(), application(&object["metadata"]["name"])))
    };
    let has_condition = |object: &Value, reason: &str| {
        list(&object["status"]["conditions"]).iter().any(|it| it["reason"] == reason)
    };
    for pod in list(&api.get(PODS)?.json()?["items"]) {
        let (metadata, host) = (&pod["metadata"], text(&pod["spec"]["nodeName"]));
        let is_terminating = metadata["deletionTimestamp"].is_string();
        if action == "lose" && host == node {
            is_busy |= !is_terminating;
            if metadata["ownerReferences"][0]["kind"] == "StatefulSet" {
                block("NotReplaced", pod);
            }
        } else if has_condition(pod, "Unschedulable") {
            block("Unschedulable", pod);
        } else if is_terminating || !is_ready(pod) {
            is_busy = true;
        } else {
            if action == "drain" && host == node {
                let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": metadata["name"]}});
                let path = format!("{PODS}/{}/eviction", text(&metadata["name"]));
                is_busy |= api.session()?.request("POST", &path, &eviction)?.status != 429;
                block("DisruptionBudget", pod);
            }
            *outcome
                .ready
                .entry(application(&metadata["name"]))
                .or_default()
                .entry(host)
                .or_default() += 1;
        }
    }
    ensure!(!is_busy, "pods are starting or stopping");
    for set in list(&api.get("/apis/apps/v1/namespaces/default/replicasets")?.json()?["items"]) {
        if has_condition(set, "FailedCreate") {
            block("Quota", set);
        }
    }
    for endpoints in list(&api.get("/api/v1/namespaces/default/endpoints")?.json()?["items"]) {
        if endpoints["subsets"][0]["addresses"].is_null() {
            block("NoEndpoints", endpoints);
        }
    }
    Ok(outcome)
}

/// Extracts `app0` from a name such as `app0-x7k2p` or `Deployment default/app0`.
fn application(name: &Value) -> String {
    text(name)
        .rsplit('/')
        .next()
        .and_then(|name| name.split('-').next())
        .unwrap_or_default()
        .to_owned()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
