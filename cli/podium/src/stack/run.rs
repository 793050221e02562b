//! `podium stack run`: one command in a new pod that is like those of a deployed service.

use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use podium_client::exit::ExitReason;
use podium_compose::names;
use podium_types::k8s::api::core::v1::{EnvVar, PodTemplateSpec};
use podium_types::stack_annotations::{AWAIT_ATTACH, FINISH_ON_SUCCESS, HOST_NAMES, HostNames};
use serde_json::{Value, json};

use super::StackArgs;
use super::exec::{ProcessArgs, exit_with, split_service};
use super::lifecycle::{STOPPED, note_deployed_files};
use super::namespace::{Namespace, POLL_INTERVAL, collection_path};
use super::state::{CREATE_FAILURES, PULL_FAILURES};
use crate::cluster::helper_pod::relay::{Relay, Streams};
use crate::cluster::helper_pod::{Helpers, describe_delay};
use crate::cluster::objects::{PartialObject, Pod};
use crate::connect::api::{self, decode};
use crate::{output, progress};

const START_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the node may take to report an exit.
const STATUS_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    process: ProcessArgs,
    /// Program to run in place of the image's entrypoint, with any arguments.
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Print the pod's name and return. The pod stays after its exit, until the service is removed.
    #[arg(long, short)]
    detach: bool,
    /// Accepted for Docker's sake: without `--detach`, the pod is always removed.
    #[arg(long, hide = true)]
    rm: bool,
    /// Accepted for Docker's sake: no other service is started.
    #[arg(long, hide = true)]
    no_deps: bool,
    #[command(flatten)]
    target: StackArgs,
    /// The service, then a command and arguments in place of its own.
    #[arg(value_names = ["SERVICE", "COMMAND"], required = true, num_args = 1.., trailing_var_arg = true)]
    words: Vec<String>,
}

pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.target.at.api(dir)?;
    let namespace = Namespace { api: &api, name: &options.target.stack };
    let workload = namespace.read_workload(split_service(&options.words).0)?;
    note_deployed_files(std::slice::from_ref(&workload));
    let name = workload.name();
    let streams = if options.detach {
        Streams { has_input: false, has_terminal: false }
    } else {
        options.process.choose_streams()
    };
    let template = serde_json::from_value(workload.json["spec"]["template"].clone())?;
    let mut pod = build_pod(template, options, streams)?;
    pod["metadata"]["generateName"] = json!(format!("{name}-run-"));
    pod["metadata"]["namespace"] = json!(namespace.name);
    // With this owner, the pod is removed with the service, and stays out of the trash.
    if let Some(PartialObject { metadata, .. }) = api.find_as(&namespace.path("Service", name))? {
        pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Service", "name": name, "uid": metadata.uid, "controller": true}]);
    }
    if options.detach {
        let created: Pod =
            decode(&api.send("POST", &collection_path("Pod", Some(namespace.name)), &pod)?)?;
        wait_for_start(&namespace, created.name())?;
        return output::print_result(&json!({"pod": created.name()}), created.name());
    }
    let helpers = Helpers::default();
    let code = helpers.clean_up_on_signal(|| {
        let (_helper, created) = helpers.create(&api, &pod)?;
        follow(&namespace, created.name(), streams)
    })?;
    exit_with(code);
    Ok(())
}

/// Returns a pod that gets none of the service's traffic or names, and that runs once.
fn build_pod(
    template: PodTemplateSpec,
    options: &Options,
    streams: Streams,
) -> anyhow::Result<Value> {
    let mut metadata = template.metadata.unwrap_or_default();
    let mut spec = template.spec.unwrap_or_default();
    metadata.labels.get_or_insert_default().retain(|key, _| {
        key != names::SERVICE && !key.ends_with("controller-uid") && !key.ends_with("job-name")
    });
    let annotations = metadata.annotations.get_or_insert_default();
    annotations.retain(|key, _| {
        ![FINISH_ON_SUCCESS, names::REVISION, names::HOSTNAME].contains(&key.as_str())
    });
    if let Some(text) = annotations.get_mut(HOST_NAMES) {
        let HostNames { node, .. } = serde_json::from_str(text)?;
        *text = json!(HostNames { node, ..HostNames::default() }).to_string();
    }
    if !options.detach {
        annotations.insert(AWAIT_ATTACH.to_owned(), "true".to_owned());
    }
    spec.restart_policy = Some("Never".to_owned());
    spec.hostname_override = None;
    spec.topology_spread_constraints = None;
    spec.node_selector.get_or_insert_default().remove(STOPPED);
    spec.affinity.get_or_insert_default().pod_anti_affinity = None;
    let container = spec.containers.first_mut().context("the service has no container")?;
    (container.ports, container.lifecycle, container.restart_policy) = (None, None, None);
    (container.startup_probe, container.readiness_probe, container.liveness_probe) =
        (None, None, None);
    (container.stdin, container.stdin_once, container.tty) =
        (Some(streams.has_input), Some(streams.has_input), Some(streams.has_terminal));
    if let Some(entrypoint) = &options.entrypoint {
        let words = shlex::split(entrypoint)
            .ok_or_else(|| ExitReason::Usage.because("--entrypoint has an open quotation"))?;
        (container.command, container.args) = (Some(escape_all(&words)), None);
    }
    let command = escape_all(split_service(&options.words).1);
    if options.entrypoint.is_some() && container.command.as_ref().is_some_and(Vec::is_empty) {
        // Kubernetes reads an empty entrypoint as that of the image.
        container.command = Some(command);
    } else if !command.is_empty() {
        container.args = Some(command);
    }
    container.working_dir = options.process.workdir.clone().or(container.working_dir.take());
    for (name, value) in options.process.list_variables() {
        let variables = container.env.get_or_insert_default();
        variables.retain(|variable| variable.name != name);
        variables.push(EnvVar {
            name: name.to_owned(),
            value: Some(podium_compose::escape(&value)),
            value_from: None,
        });
    }
    if let Some(user) = &options.process.user {
        let context = container.security_context.get_or_insert_default();
        (context.run_as_user, context.run_as_group) = (None, None);
        annotations.insert(names::USER.to_owned(), user.clone());
    }
    Ok(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
}

fn escape_all(words: &[String]) -> Vec<String> {
    words.iter().map(|word| podium_compose::escape(word)).collect()
}

fn wait_for_start(namespace: &Namespace<'_>, name: &str) -> anyhow::Result<Pod> {
    let mut delay = String::new();
    let find_started = || {
        let pod: Pod = namespace.api.read_as(&namespace.path("Pod", name))?;
        describe_delay(&pod).clone_into(&mut delay);
        progress::set_detail("stack", &delay);
        let status = pod.container_status();
        if status.is_waiting_for(&PULL_FAILURES) || status.is_waiting_for(&CREATE_FAILURES) {
            bail!("the container cannot start: {delay}");
        }
        Ok((pod.status.phase != "Pending").then_some(pod))
    };
    let started = progress::during("starting the container", || {
        progress::until(START_TIMEOUT, POLL_INTERVAL / 2, find_started)
    })?;
    started
        .ok_or_else(|| ExitReason::Late.because(format!("the pod {name} did not start: {delay}")))
}

/// Relays the streams of a pod's container, and returns its exit code.
fn follow(namespace: &Namespace<'_>, name: &str, streams: Streams) -> anyhow::Result<i32> {
    let path = namespace.path("Pod", name);
    let pod = wait_for_start(namespace, name)?;
    let mut has_received_output = false;
    let mut relayed = Ok(0);
    if !pod.has_terminated() {
        let attach = format!("{path}/attach?container={}", pod.container().name);
        relayed = Relay::open(namespace.api, &attach, streams).and_then(|mut relay| {
            let result = relay.run();
            has_received_output = relay.has_received_output;
            result
        });
    }
    // An error before any output may only mean that the container had exited already.
    if has_received_output && relayed.is_err() {
        return relayed;
    }
    let find_ended = || Ok(Some(namespace.api.read_as::<Pod>(&path)?).filter(Pod::has_terminated));
    let Some(pod) = progress::until(STATUS_TIMEOUT, POLL_INTERVAL / 2, find_ended)? else {
        relayed?;
        bail!("the connection ended before the command did");
    };
    let exit = pod.container_status().state.terminated.clone().unwrap_or_default();
    let code =
        exit.exit_code.with_context(|| format!("the pod has failed: {}", pod.status.message))?;
    if exit.reason == "StartError" {
        progress::note(format!("podium: {}", exit.message));
    } else if !has_received_output {
        io::stdout().write_all(&read_log(namespace, &path, "Stdout")?)?;
        io::stdout().flush()?;
        io::stderr().write_all(&read_log(namespace, &path, "Stderr")?)?;
    }
    Ok(code)
}

fn read_log(namespace: &Namespace<'_>, pod_path: &str, stream: &str) -> anyhow::Result<Vec<u8>> {
    let response = namespace.api.get(&format!("{pod_path}/log?stream={stream}"))?;
    if response.status != 200 {
        api::text(&response)?;
    }
    Ok(response.body)
}
