//! Container creation: root filesystem, user, cgroup, OCI spec, and an init process that waits to be started. A failure
//! leaves nothing behind.

mod filesystem;

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use libcontainer::container::builder::ContainerBuilder;
use libcontainer::syscall::syscall::SyscallType;
use podium_shim_protocol::{ContainerConfig, Failure, FailureKind, Propagation, User, paths};
use rustix::fs::{FileType, fchown, fstat};
use rustix::process::Uid;
use serde_json::Value;

use crate::cgroup::{CgroupError, ManagedCgroup};
use crate::container::Runtime;
use crate::external_runtime;
use crate::failure;
use crate::hotplug::Hotplug;
use crate::identity::Identity;
use crate::log::Stream;
use crate::pause_process::Namespace;
use crate::pod::{self, Pod};
use crate::seccomp::Filter;
use crate::spec::SpecInputs;
use crate::terminal::Console;
use crate::workload::Workload;
use crate::{capabilities, devices, fd_leaks, rootfs, runtime_log, spec, staging, terminal};

pub(crate) struct CreatedContainer {
    pub(crate) pid: i32,
    pub(crate) user: User,
    pub(crate) group: ManagedCgroup,
    pub(crate) runtime: Runtime,
    /// The non-blocking output descriptors, each with its log stream.
    pub(crate) outputs: Vec<(Stream, OwnedFd)>,
    /// The non-blocking write end of the container's standard input.
    pub(crate) input: Option<OwnedFd>,
    /// The terminal's master side.
    pub(crate) terminal: Option<OwnedFd>,
    /// `None` if the container cannot have devices.
    pub(crate) hotplug: Option<Hotplug>,
}

/// The files of one container.
pub(crate) struct ContainerDir {
    path: PathBuf,
}

impl ContainerDir {
    pub(crate) fn new(pod: &Pod, id: &str) -> Self {
        Self { path: paths::container(&pod.dir, id) }
    }

    fn root(&self) -> PathBuf {
        self.path.join("rootfs")
    }

    fn staged(&self) -> PathBuf {
        self.path.join("mounts")
    }

    /// The OCI spec, which libcontainer and exec read.
    pub(crate) fn specification(&self) -> PathBuf {
        self.path.join("config.json")
    }

    /// The path of the compiled seccomp filter, which exec'd processes load.
    pub(crate) fn filter(&self) -> PathBuf {
        self.path.join("seccomp.bpf")
    }

    /// Removes a container's mounts, the container runtime's state directory, and all files except the exit record.
    pub(crate) fn clear(&self, runtime_state: &Path) {
        rootfs::unmount_root(&self.root());
        staging::clear(&self.staged());
        let _ = fs::remove_dir_all(runtime_state);
        // After the unmount these are empty directories. Removal is not recursive, so it cannot reach into a remaining
        // mount.
        let _ = fs::remove_dir(self.root());
        for point in fs::read_dir(self.staged()).into_iter().flatten().flatten() {
            let _ = fs::remove_dir(point.path()).or_else(|_| fs::remove_file(point.path()));
        }
        let _ = fs::remove_dir(self.staged());
        for file in ["config.json", "seccomp.bpf"] {
            let _ = fs::remove_file(self.path.join(file));
        }
        // Succeeds only without an exit record.
        let _ = fs::remove_dir(&self.path);
    }
}

/// libcontainer's state directory.
pub(crate) fn state_root(pod: &Pod) -> PathBuf {
    pod.dir.join("state")
}

/// Creates a container with an unused ID. On failure, a cgroup that cannot be removed yet is added to `leftovers`.
pub(crate) fn create(
    pod: &Pod,
    config: &ContainerConfig,
    pid_namespace: Option<&Namespace>,
    leftovers: &mut Vec<ManagedCgroup>,
) -> Result<CreatedContainer, Failure> {
    check(pod, config)?;
    pod.configure_interfaces().map_err(|error| failure::of(FailureKind::InvalidConfig, &error))?;
    let folder = ContainerDir::new(pod, &config.id);
    let mut group = None;
    build(pod, config, pid_namespace, &folder, &mut group).inspect_err(|_| {
        if let Some(group) = group {
            let _ = group.kill();
            if !group.remove() {
                leftovers.push(group);
            }
        }
        folder.clear(&state_root(pod).join(&config.id));
        rootfs::reset_work_dir(config);
    })
}

/// Validates the configuration before anything is created.
pub(crate) fn check(pod: &Pod, config: &ContainerConfig) -> Result<(), Failure> {
    let invalid = |message: String| Err(failure::new(FailureKind::InvalidConfig, message));
    let is_id_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    for id in config.cgroup_name.iter().chain([&config.id]) {
        let is_reserved = id.starts_with('.') || id == "shim" || id == external_runtime::SANDBOX;
        if id.is_empty() || id.len() > 64 || !id.bytes().all(is_id_byte) || is_reserved {
            return invalid(format!("{id:?} is not a valid container ID"));
        }
    }
    if pod.external.is_some()
        && let Some(setting) = external_runtime::unsupported_in_container(config)
    {
        return invalid(pod::SetUpError::Unsupported(setting).to_string());
    }
    if let Some(hook) =
        config.hooks.iter().find(|hook| !crate::hooks::STAGES.contains(&&*hook.stage))
    {
        return invalid(format!("hook {:?}: {:?} is not an OCI hook name", hook.path, hook.stage));
    }
    if config.args.is_empty() {
        return Err(failure::new(FailureKind::CannotExecute, "no command specified"));
    }
    if let Some(index) = config.args.iter().position(|arg| arg.contains('\0')) {
        return invalid(format!("command and args: element {index} contains a NUL byte"));
    }
    for (name, value) in &config.env {
        if name.contains('\0') || value.contains('\0') {
            return invalid(format!("environment variable {name:?} contains a NUL byte"));
        }
    }
    if config.log_path.split('/').any(|part| part.is_empty() || part == "..") {
        return invalid(format!("{:?} is not a valid container log path", config.log_path));
    }
    if !config.working_dir.is_empty() && !config.working_dir.starts_with('/') {
        return invalid(format!("the working directory {:?} is not absolute", config.working_dir));
    }
    if pod.users.is_some() && !config.devices.is_empty() {
        return invalid("a pod with hostUsers: false cannot use devices".to_owned());
    }
    if let Some(population) = config.populations.first().filter(|_| pod.users.is_some()) {
        let volume = &population.volume;
        return invalid(format!("cannot populate volume {volume:?}: the pod has hostUsers: false"));
    }
    for mount in &config.mounts {
        let has_source = mount.source.starts_with('/') || !mount.layers.is_empty();
        if !has_source || !mount.destination.starts_with('/') {
            return invalid(format!(
                "cannot mount {:?} at {:?}: both paths must be absolute",
                mount.source, mount.destination
            ));
        }
        if mount.propagation == Propagation::Bidirectional
            && !(pod.config.host_mounts && config.security.privileged)
        {
            return invalid(format!(
                "mount {:?}: Bidirectional propagation requires a privileged container",
                mount.destination
            ));
        }
    }
    Ok(())
}

/// Prepares the file system, cgroup, devices and OCI spec, and creates the init process. The cgroup is stored in
/// `created_group` as soon as it exists, so that the caller can remove it after a failure.
fn build(
    pod: &Pod,
    config: &ContainerConfig,
    pid_namespace: Option<&Namespace>,
    folder: &ContainerDir,
    created_group: &mut Option<ManagedCgroup>,
) -> Result<CreatedContainer, Failure> {
    let system_failure = |error: &io::Error| failure::of(FailureKind::System, error);
    let root = folder.root();
    let (mounts, identity) = filesystem::prepare(pod, config, folder)?;
    let config = &ContainerConfig { mounts, ..config.clone() };
    let security = &config.security;
    let capabilities = capabilities::decide(
        security.privileged,
        &security.capabilities,
        capabilities::held_by_shim(),
    )
    .map_err(|error| {
        failure::with_context(FailureKind::InvalidConfig, "securityContext.capabilities", &error)
    })?;

    let name = config.cgroup_name.as_ref().unwrap_or(&config.id);
    let group = created_group.insert(pod.group.child(name).map_err(|error| group_failure(&error))?);
    let mut nodes = Vec::new();
    let mut device_filter = None;
    // The cgroup of a sandboxed container has only the runtime's helper processes. The pod's limits bound the sandbox.
    if pod.external.is_none() {
        group.limit(&config.resources, true).map_err(|error| group_failure(&error))?;
        (nodes, device_filter) =
            grant_devices(pod, config, &identity, group, capabilities.contains("NET_ADMIN"))?;
    }
    let mut oci_spec = spec::build(&SpecInputs {
        pod: &pod.config,
        container: config,
        root: &root,
        shm: &pod.shm,
        cgroup: &group.oci_path(),
        identity: &identity,
        capabilities: &capabilities,
        nodes: &nodes,
        processes: pid_namespace.map(Namespace::path),
        users: pod.users.as_ref().map(|users| users.namespace.path()),
    });
    if pod.external.is_some() {
        external_runtime::adapt(&mut oci_spec, &pod.config, config);
        write_specification(folder, &oci_spec, None).map_err(|error| system_failure(&error))?;
        // The runtime reads the staged mounts only when the container starts.
        return create_process(pod, config, None, group.clone(), identity);
    }
    let filter =
        spec::is_filtered(config).then(|| Filter::load_cached(&capabilities, &pod.filter_dir()));
    let filter = filter.transpose().map_err(|error| system_failure(&error))?;
    write_specification(folder, &oci_spec, filter.as_ref())
        .map_err(|error| system_failure(&error))?;
    let group = group.clone();
    let created = create_process(pod, config, filter, group, identity)?;
    // The container now has its own mounts, so the staged ones are no longer needed.
    staging::clear(&folder.staged());
    let hotplug =
        pod.users.is_none().then(|| Hotplug::new(device_filter, !spec::brings_dev(config)));
    Ok(CreatedContainer { hotplug, ..created })
}

/// Applies the cgroup's device filter, and returns it with the nodes to create in the container's `/dev`.
///
/// A privileged container gets all device nodes of the machine, and no filter.
fn grant_devices(
    pod: &Pod,
    config: &ContainerConfig,
    identity: &Identity,
    group: &ManagedCgroup,
    allow_tun: bool,
) -> Result<(Vec<devices::Node>, Option<devices::Filter>), Failure> {
    let requested = config
        .devices
        .iter()
        .map(|device| devices::list_requested(device, identity.uid, identity.gid));
    let mut nodes = requested
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| failure::of(FailureKind::InvalidConfig, &error))?
        .concat();
    let mut filter = None;
    // Privileges in a user namespace do not reach the machine's devices.
    if config.security.privileged && pod.users.is_none() {
        let mut machine_nodes = devices::machine_nodes();
        machine_nodes
            .retain(|machine_node| nodes.iter().all(|node| node.path != machine_node.path));
        machine_nodes.retain(|machine_node| !spec::is_mounted_over(config, &machine_node.path));
        nodes.extend(machine_nodes);
    } else {
        let system = |error: devices::DeviceError| failure::of(FailureKind::System, &error);
        let filter = filter.insert(devices::Filter::new(&nodes, allow_tun).map_err(system)?);
        filter.attach(group.path(), &[]).map_err(system)?;
    }
    nodes.retain(|node| node.path.starts_with("/dev"));
    Ok((nodes, filter))
}

fn write_specification(
    folder: &ContainerDir,
    spec: &Value,
    filter: Option<&Filter>,
) -> io::Result<()> {
    fs::write(folder.specification(), serde_json::to_vec(spec)?)?;
    filter.map_or(Ok(()), |filter| filter.write(&folder.filter()))
}

/// Creates the container's standard streams, as pipes or a terminal, and its init process in the pod's runtime.
fn create_process(
    pod: &Pod,
    config: &ContainerConfig,
    filter: Option<Filter>,
    group: ManagedCgroup,
    identity: Identity,
) -> Result<CreatedContainer, Failure> {
    let uid = pod.host_id(identity.uid);
    let system_failure = |error: &io::Error| failure::of(FailureKind::System, error);
    let mut outputs = Vec::new();
    let mut input = None;
    let mut stdio = None;
    let mut console = None;
    if config.stdio.terminal {
        console = Some(Console::listen(&pod.dir).map_err(|error| system_failure(&error))?);
    } else {
        let pipes = Pipes::new(config.stdio.stdin, uid).map_err(|error| system_failure(&error))?;
        stdio = Some([pipes.stdin, pipes.stdout, pipes.stderr]);
        outputs = pipes.outputs;
        input = pipes.input;
    }
    let streams = (stdio, console.as_ref().map(Console::path));
    let (pid, runtime) = match &pod.external {
        Some(external) => {
            let (pid, container) = external
                .create(pod, config, &group, streams)
                .map_err(|error| system_failure(&error))?;
            (pid, Runtime::External(container))
        }
        None => create_with_libcontainer(pod, config, filter, streams)?,
    };
    let mut terminal = None;
    if let Some(console) = console {
        let master = console.receive().map_err(|error| system_failure(&error))?;
        terminal::set_owner(&master, uid).map_err(|error| {
            failure::with_context(
                FailureKind::System,
                "cannot change the owner of the terminal",
                &error,
            )
        })?;
        outputs.push((Stream::Stdout, master.try_clone().map_err(|error| system_failure(&error))?));
        if config.stdio.stdin {
            input = Some(master.try_clone().map_err(|error| system_failure(&error))?);
        }
        terminal = Some(master);
    }
    let user = User { uid: identity.uid, gid: identity.gid, groups: identity.groups };
    Ok(CreatedContainer { pid, user, group, runtime, outputs, input, terminal, hotplug: None })
}

/// Creates the init process and returns its PID.
fn create_with_libcontainer(
    pod: &Pod,
    config: &ContainerConfig,
    filter: Option<Filter>,
    (stdio, console): (Option<[OwnedFd; 3]>, Option<&Path>),
) -> Result<(i32, Runtime), Failure> {
    let mut builder = ContainerBuilder::new(config.id.clone(), SyscallType::Linux)
        .with_executor(
            Workload::new(filter, None).with_deferred_mounts(spec::deferred_mounts(config)),
        )
        .with_console_socket(console)
        .with_root_path(state_root(pod))
        .map_err(|error| failure::of_runtime(&error))?;
    if let Some([stdin, stdout, stderr]) = stdio {
        builder = builder.with_stdin(stdin).with_stdout(stdout).with_stderr(stderr);
    }
    let bundle = paths::container(&pod.dir, &config.id);
    let init = builder.as_init(bundle).with_systemd(false).with_detach(true);
    let (built, cause) = runtime_log::capture(|| fd_leaks::closed_on_failure(|| init.build()))
        .map_err(|error| failure::of(FailureKind::System, &error))?;
    // libcontainer sets the shim's own score to the container's as a side effect.
    pod::set_oom_score(pod.config.resources.oom_score_adj.unwrap_or(0));
    // libcontainer's own message omits the path and the errno, which its log has.
    let container = built.map_err(|error| match (failure::of_runtime(&error), cause) {
        (Failure { kind: FailureKind::System, .. }, Some(cause)) => {
            failure::new(FailureKind::System, cause)
        }
        (failure, _) => failure,
    })?;
    let Some(pid) = container.pid() else {
        return Err(failure::new(FailureKind::System, "the container has no init process"));
    };
    Ok((pid.as_raw(), Runtime::BuiltIn(Box::new(container))))
}

/// The standard streams of a container without a terminal.
struct Pipes {
    stdin: OwnedFd,
    stdout: OwnedFd,
    stderr: OwnedFd,
    outputs: Vec<(Stream, OwnedFd)>,
    input: Option<OwnedFd>,
}

impl Pipes {
    /// Creates the pipes. The container's ends are owned by its user, so that it may open `/dev/stdout` and similar
    /// paths.
    fn new(keep_stdin: bool, uid: u32) -> io::Result<Self> {
        let (stdout_read, stdout) = io::pipe()?;
        let (stderr_read, stderr) = io::pipe()?;
        let (stdin, input) = if keep_stdin {
            let (read, write) = io::pipe()?;
            chown_pipe(read.as_fd(), uid)?;
            rustix::io::ioctl_fionbio(&write, true)?;
            (OwnedFd::from(read), Some(OwnedFd::from(write)))
        } else {
            (OwnedFd::from(File::open("/dev/null")?), None)
        };
        chown_pipe(stdout.as_fd(), uid)?;
        chown_pipe(stderr.as_fd(), uid)?;
        let mut outputs = Vec::with_capacity(2);
        for (stream, read) in [(Stream::Stdout, stdout_read), (Stream::Stderr, stderr_read)] {
            rustix::io::ioctl_fionbio(&read, true)?;
            outputs.push((stream, OwnedFd::from(read)));
        }
        Ok(Self { stdin, stdout: stdout.into(), stderr: stderr.into(), outputs, input })
    }
}

/// Changes the owner of a pipe. Terminals, sockets and files keep their owner.
pub(crate) fn chown_pipe(end: BorrowedFd<'_>, uid: u32) -> io::Result<()> {
    if FileType::from_raw_mode(fstat(end)?.st_mode) == FileType::Fifo {
        fchown(end, Some(Uid::from_raw(uid)), None)?;
    }
    Ok(())
}

fn group_failure(error: &CgroupError) -> Failure {
    let kind = match error {
        CgroupError::Io { .. } => FailureKind::System,
        CgroupError::Path(_) | CgroupError::NoController { .. } | CgroupError::Value { .. } => {
            FailureKind::InvalidConfig
        }
    };
    failure::of(kind, error)
}
