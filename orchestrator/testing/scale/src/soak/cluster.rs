//! Member processes of the soak test: startup, resource sampling and fault injection.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use podium_peer::NodeKey;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::growth::Usage;
use super::member::{self, MemberCommand, MemberConfig, MemberEndpoint};

pub(crate) const MEMBERS: usize = 3;
/// How long a fault lasts: several elections.
const FAULT: Duration = Duration::from_secs(3);
const START_LIMIT: Duration = Duration::from_secs(60);

/// The API connection to a member process, valid until that process restarts.
#[derive(Clone)]
pub(crate) struct ApiEndpoint {
    pub(crate) client: reqwest::Client,
    pub(crate) address: SocketAddr,
}

/// The member processes.
pub(crate) struct MemberProcesses {
    folder: PathBuf,
    members: Vec<(SocketAddr, Vec<u8>)>,
    running: Vec<Child>,
    doors: watch::Sender<Vec<ApiEndpoint>>,
    chance: u64,
    faults: BTreeMap<&'static str, u32>,
}

impl MemberProcesses {
    /// Starts the members with blank disks in this directory.
    pub(crate) async fn start(folder: PathBuf, seed: u64) -> anyhow::Result<Self> {
        if folder.exists() {
            fs::remove_dir_all(&folder)?;
        }
        fs::create_dir_all(&folder)?;
        let [_, _, high, low] = std::process::id().to_be_bytes();
        let member =
            |last| Ok((SocketAddr::from(([127, high, low, last], 27444)), NodeKey::generate()?));
        let members = (10..).take(MEMBERS).map(member).collect::<anyhow::Result<_>>()?;
        let (running, doors, faults) = Default::default();
        let mut rack = Self { folder, members, running, doors, chance: seed, faults };
        for index in 0..MEMBERS {
            let (process, door) = rack.spawn(index).await?;
            rack.running.push(process);
            rack.doors.send_modify(|doors| doors.push(door));
        }
        Ok(rack)
    }

    pub(crate) fn doors(&self) -> watch::Receiver<Vec<ApiEndpoint>> {
        self.doors.subscribe()
    }

    async fn spawn(&self, index: usize) -> anyhow::Result<(Child, ApiEndpoint)> {
        let folder = self.folder.join(member::name(index));
        let log = File::options().create(true).append(true).open(folder.with_extension("log"))?;
        let place =
            serde_json::to_string(&MemberConfig { index, folder, members: self.members.clone() })?;
        // The binary on disk may be rebuilt during the run.
        let mut command = Command::new("/proc/self/exe");
        command.args([member::ROLE, &place]).envs([podium_init::heap::SETTINGS]).kill_on_drop(true);
        let mut process =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).spawn()?;
        let mut said = BufReader::new(process.stdout.take().context("no output")?).lines();
        let line = timeout(START_LIMIT, said.next_line())
            .await
            .context("wait for a member to start")??;
        let greeting: MemberEndpoint =
            serde_json::from_str(&line.context("a member does not start")?)?;
        let client = reqwest::Client::builder()
            .no_proxy()
            .tls_certs_only([reqwest::Certificate::from_pem(greeting.authority_pem.as_bytes())?])
            .identity(reqwest::Identity::from_pem(greeting.identity_pem.as_bytes())?);
        Ok((process, ApiEndpoint { client: client.build()?, address: greeting.address }))
    }

    /// Samples each member's resource usage. Fails if one has exited.
    pub(crate) fn measure(&mut self) -> anyhow::Result<Vec<Usage>> {
        let mut all = Vec::new();
        for (index, process) in self.running.iter_mut().enumerate() {
            let name = member::name(index);
            if let Some(status) = process.try_wait()? {
                bail!("{name} has ended: {status}");
            }
            let proc = PathBuf::from(format!("/proc/{}", process.id().context("no process")?));
            let status = fs::read_to_string(proc.join("status"))?;
            let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
            let kibibytes = line.and_then(|it| it.split_whitespace().next()?.parse::<f64>().ok());
            // A file may be deleted during the listing.
            let files = fs::read_dir(self.folder.join(name))?.flatten();
            let disk_bytes: u64 = files.filter_map(|it| Some(it.metadata().ok()?.len())).sum();
            all.push(Usage {
                memory_mebibytes: kibibytes.context("find RssAnon")? / 1024.0,
                descriptors: fs::read_dir(proc.join("fd"))?.count() as f64,
                disk_mebibytes: disk_bytes as f64 / f64::from(1 << 20),
            });
        }
        Ok(all)
    }

    /// Injects one fault and then clears it.
    pub(crate) async fn disturb(&mut self) -> anyhow::Result<()> {
        let victim = self.draw(MEMBERS);
        let fault = match self.draw(5) {
            0 => self.kill(victim.max(1)).await.map(|()| "killed"),
            1 => self.freeze(victim).await.map(|()| "frozen"),
            2 => self.cut_off(victim).await.map(|()| "cut off"),
            3 => self.order(victim, MemberCommand::HangSync).await.map(|()| "a sync hung"),
            _ => self.order(victim, MemberCommand::RotateKey).await.map(|()| "a key rotated"),
        };
        *self.faults.entry(fault?).or_default() += 1;
        Ok(())
    }

    pub(crate) fn summary(&self) -> String {
        format!("faults: {:?}", self.faults)
    }

    /// Returns a pseudo-random number less than `below`, from Knuth's MMIX linear congruential generator.
    fn draw(&mut self, below: usize) -> usize {
        self.chance = self
            .chance
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.chance >> 33) as usize % below
    }

    async fn kill(&mut self, index: usize) -> anyhow::Result<()> {
        self.running[index].kill().await?;
        sleep(FAULT).await;
        let (process, door) = self.spawn(index).await?;
        self.running[index] = process;
        self.doors.send_modify(|doors| doors[index] = door);
        Ok(())
    }

    async fn freeze(&self, index: usize) -> anyhow::Result<()> {
        let (id, seconds) = (self.running[index].id().context("no process")?, FAULT.as_secs());
        let script = format!("kill -STOP {id} && sleep {seconds} && kill -CONT {id}");
        ensure!(Command::new("sh").args(["-c", &script]).status().await?.success(), "{script}");
        Ok(())
    }

    async fn cut_off(&mut self, index: usize) -> anyhow::Result<()> {
        self.order(index, MemberCommand::CutOff(true)).await?;
        sleep(FAULT).await;
        self.order(index, MemberCommand::CutOff(false)).await
    }

    async fn order(&mut self, index: usize, order: MemberCommand) -> anyhow::Result<()> {
        let input = self.running[index].stdin.as_mut().context("no input")?;
        Ok(input.write_all((serde_json::to_string(&order)? + "\n").as_bytes()).await?)
    }
}
