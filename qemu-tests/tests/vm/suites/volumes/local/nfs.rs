//! NFS outage test: nfs-ganesha on the host is killed while pods write, and restarted. It needs root.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::process::Child;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, blank};
use podium_switch::OutsidePort;

use super::{claim, pod};

/// Shutdown timeout: half the usual test timeout, and far more than a shutdown needs unless it blocks on NFS.
const SHUTDOWN: Duration = Duration::from_secs(150);
const EXPORT: &str = "nfs: {server: 10.77.0.1, path: /export}";
/// Script that prints each number after it is synced to the server.
const COUNT: &str =
    "n=0; while true; do n=`expr $n + 1`; echo $n >> /data/log; echo $n; sleep 0.1; done";
/// Script that keeps a file open with dirty pages.
const DIRTY: &str = "exec 3> /data/dirty; while true; do echo more >&3; sleep 0.1; done";
const IDLE: &str = "exec sleep 1000000";

const CLASS: &str = "
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: nfs}
provisioner: nfs.podium.dev
parameters: {server: 10.77.0.1, share: /export}
mountOptions: [timeo=50]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shared}
spec: {storageClassName: nfs, accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}}
---
";

struct Server {
    folder: tempfile::TempDir,
    address: SocketAddr,
    process: Option<Child>,
}

impl Server {
    fn new() -> anyhow::Result<Self> {
        // The server needs file handle support, which /tmp may lack.
        let folder = tempfile::tempdir_in("/var/tmp")?;
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let (root, port) = (folder.path().display(), address.port());
        let config = format!(
            "NFS_CORE_PARAM {{ NFS_Port = {port}; Bind_addr = 127.0.0.1; Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false; }}
             NFSv4 {{ Lease_Lifetime = 20; Grace_Period = 20; RecoveryRoot = \"{root}/state\"; Only_Numeric_Owners = true; }}
             NFS_KRB5 {{ Active_krb5 = false; }}
             EXPORT {{ Export_Id = 1; Path = \"{root}/export\"; Pseudo = \"/export\"; Access_Type = RW; Squash = No_Root_Squash;
                 SecType = sys; FSAL {{ Name = VFS; }} }}"
        );
        fs::write(folder.path().join("config"), config)?;
        ["export", "state"].iter().try_for_each(|name| fs::create_dir(folder.path().join(name)))?;
        Ok(Self { folder, address, process: None })
    }

    fn start(&mut self, rig: &mut Rig) -> anyhow::Result<()> {
        let mut command = Command::new("ganesha.nfsd");
        command.arg("-F").stdin(Stdio::null());
        for (option, name) in [("-f", "config"), ("-L", "log"), ("-p", "pid")] {
            command.arg(option).arg(self.folder.path().join(name));
        }
        let started = Child::spawn(command);
        self.process = Some(started.context("packages nfs-ganesha and nfs-ganesha-vfs")?);
        rig.until("the NFS server", |_| Ok(TcpStream::connect(self.address).ok().map(drop)))
    }

    fn kill(&mut self) -> anyhow::Result<()> {
        Ok(self.process.take().context("the NFS server is not running")?.kill()?)
    }

    fn exported(&self, name: &str) -> PathBuf {
        self.folder.path().join("export").join(name)
    }
}

#[test]
fn an_nfs_server_goes_away_and_comes_back() -> anyhow::Result<()> {
    let mut server = Server::new()?;
    let mut options = blank("disks-nfs")?;
    options.outside_ports.push(OutsidePort { port: 2049, target: server.address });
    let mut rig = Rig::boot(&options)?;
    server.start(&mut rig)?;
    tell(&mut rig, &mut server).with_context(|| rig.cluster.consoles())
}

fn tell(rig: &mut Rig, server: &mut Server) -> anyhow::Result<()> {
    let shared = "persistentVolumeClaim: {claimName: shared}";
    let pods =
        [pod("counter", shared, COUNT), pod("dirty", EXPORT, DIRTY), pod("idle", EXPORT, IDLE)];
    rig.apply(&(CLASS.to_owned() + &pods.concat()))?;
    rig.wait_for_pods("default", &["counter", "dirty", "idle"])?;
    let volume = rig.kubectl.run(&["get", "pvc/shared", "-o=jsonpath={.spec.volumeName}"])?;
    rig.until("numbers", |rig| Ok((counted(rig)? >= 10).then_some(())))?;

    server.kill()?;
    nobody_else_waits(rig)?;
    let (before, began) = (counted(rig)?, Instant::now());
    server.start(rig)?;
    rig.until("more numbers", |rig| Ok((counted(rig)? >= before + 10).then_some(())))?;
    println!("the server is back: the writer goes on after {:.0}s", began.elapsed().as_secs_f64());
    let acknowledged = counted(rig)?;
    let log = fs::read_to_string(server.exported(&volume).join("log"))?;
    let is_whole = log.lines().take(acknowledged).eq((1..=acknowledged).map(|it| it.to_string()));
    ensure!(is_whole, "{acknowledged} were acknowledged, and the server has\n{log}");
    let restarts = rig.kubectl.run(&["get", "pod/counter", "-o=jsonpath={..restartCount}"])?;
    ensure!(restarts == "0", "the writer has seen an error");

    rig.kubectl.run(&["delete", "pod/counter", "pvc/shared", POD_LIMIT])?;
    rig.until("the folder's end", |_| Ok((!server.exported(&volume).exists()).then_some(())))?;

    rig.apply(&pod("dirty", EXPORT, DIRTY))?;
    rig.wait_for_pods("default", &["dirty"])?;
    server.kill()?;
    let began = Instant::now();
    ensure!(rig.cluster.machine(0).shut_down(SHUTDOWN)?, "the machine waits for the server");
    println!("shutdown without the server: {:.0}s", began.elapsed().as_secs_f64());
    Ok(())
}

/// Checks that the NFS outage does not block other workloads.
fn nobody_else_waits(rig: &mut Rig) -> anyhow::Result<()> {
    let own = "persistentVolumeClaim: {claimName: own}";
    rig.apply(
        &[pod("late", EXPORT, IDLE), claim("own", "16Mi"), pod("other", own, IDLE)].concat(),
    )?;
    rig.wait_for_pods("default", &["other"])?;
    rig.strict_shell("default", "other", "echo fine > /data/file; sync /data/file")?;
    rig.kubectl.run(&[
        "get",
        "--raw",
        "/api/v1/nodes/n1/proxy/stats/summary",
        "--request-timeout=60s",
    ])?;
    rig.until("the late pod's reason", |rig| {
        Ok(rig.kubectl.run(&["describe", "pod/late"])?.contains("does not answer").then_some(()))
    })?;
    for name in ["late", "idle", "dirty"] {
        let began = Instant::now();
        rig.kubectl.run(&["delete", "pod", name, "--timeout=90s"])?;
        println!("the server is away: {name} is gone after {:.0}s", began.elapsed().as_secs_f64());
    }
    Ok(())
}

fn counted(rig: &Rig) -> anyhow::Result<usize> {
    Ok(rig.kubectl.run(&["logs", "counter", "--tail=1"])?.trim().parse()?)
}
