//! Benchmark of container start, pod start and exec against crun: `start_times <shim> [rounds]`. Prints milliseconds as JSON for `make
//! bench`. Needs root, crun and a static busybox.
//!
//! Each sample runs `true`, from the first request until removal. crun uses the shim's OCI spec but does less: it has a plain root
//! directory, no seccomp filter and no log. Files are on tmpfs.
//!
//! cgroup2 is mounted with `favordynmods`, as PID 1 does. This affects the whole host until the benchmark exits.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use podium_shim_protocol::cgroup::{self, Cgroup};
use podium_shim_protocol::client::Client;
use podium_shim_protocol::{ContainerConfig, ContainerState, Event, PodConfig, paths, record};
use serde_json::{Value, json};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The directory for the benchmark's files: a tmpfs in this program's own mount namespace.
const HOME: &str = "/run";
const IMAGE: &str = "/run/image";
const GROUP: &str = "/podium-start-times";
const TRUE: [&str; 2] = ["/busybox", "true"];
const STAY: [&str; 3] = ["/busybox", "sleep", "600"];
/// The pause between samples, so that the kernel's cleanup and warm state do not affect the next one.
const REST: Duration = Duration::from_millis(50);
const NONE: Option<&str> = None;

fn main() -> Result {
    let mut arguments = std::env::args().skip(1);
    let shim = fs::canonicalize(arguments.next().ok_or("usage: start_times <shim> [rounds]")?)?;
    let rounds = arguments.next().map_or(Ok(50), |text| text.parse())?;
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let before = mounts.lines().find_map(|line| line.rsplit_once(" cgroup2 ")?.1.split(' ').next());
    let general = ["ro", "rw", "nosuid", "nodev", "noexec", "relatime", "noatime"];
    let before = before.unwrap_or_default().split(',').filter(|it| !general.contains(it));
    let before = before.collect::<Vec<_>>().join(",");
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    mount(Some("tmpfs"), HOME, Some("tmpfs"), MsFlags::empty(), NONE)?;
    mount(Some("tmpfs"), cgroup::ROOT, Some("tmpfs"), MsFlags::empty(), NONE)?;
    let options = format!("{before},favordynmods");
    mount(Some("cgroup2"), cgroup::ROOT, Some("cgroup2"), MsFlags::empty(), Some(&*options))?;
    let times = measure(&shim, rounds);
    mount(NONE, cgroup::ROOT, NONE, MsFlags::MS_REMOUNT, Some(&*before))?;
    let (all, began) = (Cgroup::at(GROUP), Instant::now());
    all.kill()?;
    while !all.remove() && began.elapsed() < Duration::from_secs(10) {
        std::thread::park_timeout(REST);
    }
    println!("{}", json!(times?));
    Ok(())
}

fn measure(shim: &Path, rounds: u32) -> Result<BTreeMap<&'static str, Vec<f64>>> {
    fs::create_dir(IMAGE)?;
    fs::copy("/bin/busybox", Path::new(IMAGE).join("busybox"))?;
    let pod = launch(shim, "stays")?;
    start(&pod, "stays", &STAY)?;
    let spec = fs::read(paths::container(&pod, "stays").join("config.json"))?;
    let spec: Value = serde_json::from_slice(&spec)?;
    crun(&["run", "-d", "-b", &bundle(&spec, "staying", &STAY, &[])?, "stays"])?;
    let plain = bundle(&spec, "plain", &TRUE, &[])?;
    let apart = bundle(&spec, "apart", &TRUE, &["network", "ipc", "uts"])?;
    let mut times = BTreeMap::<_, Vec<f64>>::new();
    let mut time = |name, work: &dyn Fn() -> Result| -> Result {
        std::thread::sleep(REST);
        let began = Instant::now();
        work()?;
        times.entry(name).or_default().push(began.elapsed().as_secs_f64() * 1e3);
        Ok(())
    };
    for id in (0..rounds).map(|round| format!("round-{round}")) {
        time("shim container", &|| run(&pod, &id))?;
        time("crun container", &|| crun(&["run", "-b", &plain, &id]))?;
        time("shim new pod", &|| {
            let pod = launch(shim, &id)?;
            run(&pod, &id)?;
            Ok(client(&pod)?.shutdown()?)
        })?;
        time("crun new pod", &|| crun(&["run", "-b", &apart, &id]))?;
        time("shim exec", &|| exec(&pod))?;
        time("crun exec", &|| crun(&["exec", "stays", TRUE[0], TRUE[1]]))?;
    }
    Ok(times)
}

fn succeeded(code: i32) -> Result {
    if code == 0 { Ok(()) } else { Err(format!("a command exited with code {code}").into()) }
}

fn call(command: &mut Command) -> Result {
    let status = command.stdin(Stdio::null()).stdout(Stdio::null()).status();
    succeeded(status.map_err(|error| format!("{command:?}: {error}"))?.code().unwrap_or(-1))
}

fn client(pod: &Path) -> Result<Client> {
    Ok(Client::connect(&paths::socket(pod))?)
}

fn launch(shim: &Path, uid: &str) -> Result<PathBuf> {
    let pod = Path::new(HOME).join(uid);
    fs::create_dir(&pod)?;
    let config = PodConfig {
        uid: uid.to_owned(),
        hostname: uid.to_owned(),
        cgroup: format!("{GROUP}/{uid}"),
        log_dir: format!("{HOME}/{uid}/logs"),
        filter_dir: format!("{HOME}/filters"),
        ..PodConfig::default()
    };
    record::write(&paths::pod_config(&pod), &config)?;
    call(Command::new(shim).arg("--dir").arg(&pod))?;
    Ok(pod)
}

fn start(pod: &Path, id: &str, args: &[&str]) -> Result {
    let folder = |name: &str| {
        let path = format!("{}/{id}.{name}", pod.display());
        fs::create_dir(&path).map(|()| path)
    };
    let mut client = client(pod)?;
    client.create(ContainerConfig {
        id: id.to_owned(),
        args: args.iter().copied().map(str::to_owned).collect(),
        layers: vec![IMAGE.to_owned()],
        upper_dir: folder("upper")?,
        work_dir: folder("work")?,
        log_path: format!("main/{id}.log"),
        ..ContainerConfig::default()
    })?;
    Ok(client.start(id)?)
}

fn run(pod: &Path, id: &str) -> Result {
    let (_, mut events) = client(pod)?.subscribe()?;
    start(pod, id, &TRUE)?;
    loop {
        if let Event::Changed(status) = events.next_event()?
            && let ContainerState::Exited(exit) = status.state
        {
            client(pod)?.remove(id)?;
            return succeeded(exit.code);
        }
    }
}

fn exec(pod: &Path) -> Result {
    let null = File::open("/dev/null")?;
    let exec = client(pod)?.exec("stays", TRUE.map(str::to_owned).to_vec(), [null.as_fd(); 3])?;
    succeeded(exec.wait()?.code)
}

/// Creates an OCI bundle for crun from the shim's spec, with additional namespaces.
fn bundle(spec: &Value, name: &str, args: &[&str], namespaces: &[&str]) -> Result<String> {
    let mut spec = spec.clone();
    // Debian's crun knows no later version.
    spec["ociVersion"] = json!("1.0.2");
    spec["root"]["path"] = json!(IMAGE);
    spec["process"]["args"] = json!(args);
    spec["linux"]["cgroupsPath"] = json!(format!("{GROUP}/{name}"));
    let all = spec["linux"]["namespaces"].as_array_mut().ok_or("no namespaces")?;
    all.extend(namespaces.iter().map(|kind| json!({ "type": kind })));
    let folder = format!("{HOME}/{name}");
    fs::create_dir(&folder)?;
    fs::write(format!("{folder}/config.json"), spec.to_string())?;
    Ok(folder)
}

fn crun(arguments: &[&str]) -> Result {
    call(Command::new("crun").args(arguments))
}
