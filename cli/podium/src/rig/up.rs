//! `podium up`, and what it shares with `snapshot load`.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use podium_image::bundle::Bundle;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::links::machine_name;
use podium_remedy::remedy;
use serde_json::json;

use crate::cluster::load_image::Archives;
use crate::connect::{Api, SecretsDir};
use crate::kubeconfig_merge::stored_key;
use crate::rig::apply::{self, Manifest, Record};
use crate::rig::control::{self, Connection, Event, OpenPort, Request};
use crate::rig::down::remove_stale_socket;
use crate::rig::invocation::{self, Flag, Invocation, Resolved};
use crate::rig::options::Options;
use crate::rig::supervisor_log;
use crate::{kubeconfig_merge, output, progress};

/// The supervisor only has to bind a socket, or to exit.
pub(super) const SUPERVISOR_LIMIT: Duration = Duration::from_secs(30);
/// The default time limit for the manifests and their workloads.
const MANIFESTS_LIMIT: Duration = Duration::from_secs(600);

/// A cluster whose machines are Ready.
pub(super) struct Started {
    began: Instant,
    /// The supervisor's time until the machines were Ready.
    boot_seconds: f64,
    kubeconfig: String,
    forwards: Vec<OpenPort>,
}

/// What a started cluster still has to get.
struct Deployment {
    manifests: Vec<Manifest>,
    /// The manifests that an earlier release applied through the machine config.
    bootstrapped: Record,
    is_new: bool,
    deadline: Instant,
}

/// Boots a cluster, loads its images and applies its manifests. Ctrl-C during the boot takes everything down again.
pub(crate) fn run(dir: &Path, invocation: &Invocation) -> anyhow::Result<()> {
    let began = Instant::now();
    let Resolved { mut options, unused_settings, dropped_flags } = invocation.resolve(dir)?;
    for setting in unused_settings {
        progress::note(format!("podium: warning: {setting}"));
    }
    let layout = Layout::new(dir, &options.name.name)?;
    // Exporting and pulling images can take minutes.
    refuse_if_up(&layout)?;
    let has_disk = |index: &u16| layout.machine(*index).join("disk.raw").exists();
    let is_new = !has_disk(&0);
    let mut overrides = vec![Flag::new("name", layout.name())];
    overrides.extend(options.file.iter().map(|file| Flag::new("file", file)));
    if let Some(folder) = &options.bundle {
        let bundle = progress::during("checking the bundle", || Bundle::open(folder))?;
        options.image = Some(bundle.image);
        options.apply.extend(bundle.manifests.filter(|_| is_new));
        options.load.extend(bundle.containers);
        overrides.push(Flag::switch("no-registry"));
    }
    // What is missing or invalid fails before the cluster's directory exists.
    overrides.push(Flag::new("image", layout.image(options.image.as_deref())?));
    let manifests = apply::read(&options.apply)?;
    let bootstrapped = if is_new { Record::default() } else { read_bootstrapped(&layout) };
    let images = Archives::open(&options.load)?;
    options.network.report_proxy();
    let left_off: Vec<String> = (options.nodes..).take_while(has_disk).map(machine_name).collect();
    if !left_off.is_empty() {
        progress::note(format!(
            "podium: warning: --nodes is {}, so these machines of the cluster stay off: {}",
            options.nodes,
            left_off.join(", ")
        ));
    }
    if !dropped_flags.is_empty() {
        progress::note(format!(
            "podium: warning: the last start had {}, and this one does not; a cluster remembers only its rig file (--file)",
            dropped_flags.join(", ")
        ));
    }
    let started = start(
        dir,
        &layout,
        invocation.to_arguments(&overrides),
        options.file.as_deref(),
        options.network.offline,
    )?;
    if let Err(error) = invocation.record_flags(&layout) {
        progress::note(format!("podium: warning: cannot record this start's flags: {error:#}"));
    }
    let loaded = images.load(|| SecretsDir::for_local_cluster(&layout).api(dir));
    loaded.with_context(|| {
        format!("cluster {} is up, but loading its images failed", layout.name())
    })?;
    let deadline =
        options.timeout.map_or_else(|| Instant::now() + MANIFESTS_LIMIT, |limit| began + limit);
    let deployment = Deployment { manifests, bootstrapped, is_new, deadline };
    deploy(dir, &layout, &options, deployment)?;
    print_access(dir, &layout, &started, options.merge)
}

/// A start writes the machine config anew, so a damaged one must not prevent it.
fn read_bootstrapped(layout: &Layout) -> Record {
    Record::of_machine_config(layout).unwrap_or_else(|error| {
        progress::note(format!("podium: warning: cannot read the last machine config: {error:#}"));
        Record::default()
    })
}

fn deploy(
    dir: &Path,
    layout: &Layout,
    options: &Options,
    Deployment { manifests, bootstrapped, is_new, deadline }: Deployment,
) -> anyhow::Result<()> {
    if manifests.is_empty() && bootstrapped.is_empty() && !is_new {
        return Ok(());
    }
    let api = SecretsDir::for_local_cluster(layout).api(dir)?;
    api.reuse_connections();
    let applied = progress::during("applying the manifests", || {
        apply::apply_changed(&api, &manifests, bootstrapped, deadline)
    });
    if is_new && let Err(error) = create_address_pool(&api) {
        progress::note(format!("podium: warning: LoadBalancer Services get no address: {error:#}"));
    }
    let applied = applied.with_context(|| {
        format!("cluster {} is up, but these objects were not applied", layout.name())
    })?;
    if !options.wait {
        return Ok(());
    }
    let waited = progress::during("waiting for the workloads", || {
        apply::wait_for_workloads(&api, &applied, deadline)
    });
    waited.with_context(|| format!("cluster {} is up, but not all of its workloads", layout.name()))
}

/// Gives LoadBalancer Services the addresses below the DHCP range. Pools are tried in name order, so the user's own
/// come first.
fn create_address_pool(api: &Api) -> anyhow::Result<()> {
    const POOLS: &str = "/apis/podium.dev/v1/addresspools";
    if api.items(POOLS)?.is_empty() {
        let pool = json!({"apiVersion": "podium.dev/v1", "kind": "AddressPool", "metadata": {"name": "zz-local"}, "spec": {"addresses": ["10.77.0.2-10.77.0.9"]}});
        api.send("POST", POOLS, &pool)?;
    }
    Ok(())
}

/// Starts a supervisor with these arguments, and shows its progress until the cluster is ready. The cluster remembers
/// `file` and `is_offline`.
pub(super) fn start(
    dir: &Path,
    layout: &Layout,
    arguments: Vec<OsString>,
    file: Option<&Path>,
    is_offline: bool,
) -> anyhow::Result<Started> {
    std::fs::create_dir_all(layout.cluster())?;
    refuse_if_up(layout)?;
    remove_stale_socket(layout);
    invocation::remember(layout, file, is_offline)?;
    let mut connection = start_supervisor(dir, layout, arguments)?;
    let started = Instant::now();
    connection.send(&Request::Follow)?;
    // Ctrl-C kills this process. The supervisor sees the disconnect and stops the cluster.
    let (boot_seconds, kubeconfig, phases, forwards) =
        progress::during("starting the machines", || {
            loop {
                match connection
                    .event()
                    .with_context(|| format!("start cluster {}", layout.name()))?
                {
                    Event::Progress { seconds, text } => {
                        progress::note(format!("{seconds:7.2}s  {text}"));
                    }
                    Event::Ready { seconds, kubeconfig, phases, forwards } => {
                        return Ok((seconds, kubeconfig.display().to_string(), phases, forwards));
                    }
                    other => return Err(control::unexpected(&other)),
                }
            }
        })?;
    if !phases.is_empty() {
        progress::note(format!("\n{phases}\n"));
    }
    if let Err(error) = kubeconfig_merge::renew(layout) {
        progress::note(format!(
            "cannot update the cluster's port in a merged kubeconfig: {error:#}"
        ));
    }
    Ok(Started { began: started, boot_seconds, kubeconfig, forwards })
}

fn refuse_if_up(layout: &Layout) -> anyhow::Result<()> {
    if Connection::open(&layout.cluster())?.is_some() {
        bail!(remedy!(
            "cluster {name} is up already; stop it with `podium down --name {name}`",
            name = layout.name()
        ));
    }
    Ok(())
}

/// Reports that the cluster is ready. Prints the forwarded ports, and how to use the kubeconfig, which `should_merge` adds to the user's own.
pub(super) fn print_access(
    dir: &Path,
    layout: &Layout,
    Started { began, boot_seconds, kubeconfig, forwards }: &Started,
    should_merge: bool,
) -> anyhow::Result<()> {
    let name = layout.name();
    let total_seconds = began.elapsed().as_secs_f64();
    progress::note(format!("{boot_seconds:7.2}s  ready ({total_seconds:.2}s in all)\n"));
    for forward in forwards {
        progress::note(forward.to_string());
    }
    let summary = if should_merge {
        let file = kubeconfig_merge::choose_file(None, dir)?;
        let offered = kubeconfig_merge::read_local_context(layout)?;
        let context = stored_key::choose(&file, &offered, stored_key::verify)
            .and_then(|chosen| kubeconfig_merge::add(&file, &chosen, Some(layout)))
            .with_context(|| format!("cluster {name} is up, but merging its kubeconfig failed"))?;
        kubeconfig_merge::describe_merge(&file, &context)
    } else {
        format!(
            "  export KUBECONFIG={kubeconfig}\n  kubectl get nodes\n\nor, to have it in your own kubeconfig: podium kubeconfig --merge --name {name}"
        )
    };
    let seconds = began.elapsed().as_secs_f64();
    output::print_result(
        &json!({"cluster": name, "kubeconfig": kubeconfig, "seconds": seconds, "forwards": forwards}),
        summary,
    )
}

/// Spawns the supervisor, and connects to it. If it exits first, the error has its log.
fn start_supervisor(
    dir: &Path,
    layout: &Layout,
    arguments: Vec<OsString>,
) -> anyhow::Result<Connection> {
    let output = supervisor_log::create(layout)?;
    let mut command = Command::new(std::env::current_exe()?);
    command
        .arg("--dir")
        .arg(dir)
        .arg("supervise")
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        // A separate process group, so that Ctrl-C reaches only this process.
        .process_group(0);
    let mut supervisor = command.spawn().context("start the supervisor")?;
    // The wait ends with a connection, or without one when the supervisor exits.
    let connection = progress::until(SUPERVISOR_LIMIT, Duration::from_millis(10), || {
        let connection = Connection::open(&layout.cluster())?;
        let is_connected_or_exited = connection.is_some() || supervisor.try_wait()?.is_some();
        Ok(is_connected_or_exited.then_some(connection))
    })?;
    connection.flatten().with_context(|| {
        let log_text = std::fs::read_to_string(supervisor_log::path(layout)).unwrap_or_default();
        format!("the supervisor failed to start: {}", log_text.trim())
    })
}
