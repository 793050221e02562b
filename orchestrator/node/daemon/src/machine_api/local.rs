//! Machine API for the local machine: flight recorder logs, status from PID 1, and writes to the inactive boot slot.

use std::fmt::Write as _;
use std::future::ready;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};
use jiff::Timestamp;
use podium_api::http::Recovery as _;
use podium_api::machines::{
    BootLog, ImageArchive, ImageBody, Inspection, LoadedImage, MachineCommand, MachineStreams,
    MetricsEndpoint, OsImageUpload,
};
use podium_api::streams::Connection;
use podium_api::{Status, audit};
use podium_images::Images;
use podium_init::flight_recorder::kmsg::Line;
use podium_init::flight_recorder::{self, COPIES, RecordedBoot};
use podium_init::protocol::{Client, SOCKET, Status as MachineStatus};
use podium_membership::quorum_recovery::QuorumRecovery;
use podium_node_telemetry::crash_log::KernelLog;
use podium_tasks::spawn_blocking;
use podium_types::OsRefusal;
use podium_types::kinds::metrics::summary::{StatsDetail, Summary};
use serde_json::Value;

use super::{capture, commands, image_import, inspection};

/// The audit log directory of a voter. The files remain after the voter is demoted.
pub(crate) const AUDIT_DIR: &str = "/var/lib/podium/audit";

/// Writes an OS image of the given size to the inactive slot, or returns the failed checks.
pub(crate) type TakeImage = dyn Fn(OsImageUpload, u64, ImageBody) -> BoxFuture<'static, Result<(), Vec<OsRefusal>>>
    + Send
    + Sync;

/// Returns the resource usage of the machine and its pods.
pub(crate) type StatsFn =
    dyn Fn(StatsDetail) -> BoxFuture<'static, io::Result<Summary>> + Send + Sync;

/// Renders a Prometheus metrics endpoint.
pub(crate) type Metrics =
    dyn Fn(MetricsEndpoint) -> BoxFuture<'static, io::Result<String>> + Send + Sync;

/// Opens a backup session.
pub(crate) type BackupSessionFn = dyn Fn() -> Connection + Send + Sync;

/// The machine API implementation for the local machine.
pub(crate) struct ThisMachine {
    pub(crate) name: String,
    /// The directory with the logs of this machine's recent boots (the flight recorder) and the logs replicated from
    /// peers.
    pub(crate) recorder: PathBuf,
    /// Handler for OS image uploads.
    pub(crate) take_image: Box<TakeImage>,
    /// The container image store.
    pub(crate) images: Images,
    /// Source of resource usage.
    pub(crate) measure: Box<StatsFn>,
    pub(crate) metrics: Box<Metrics>,
    /// Opens a session with this machine's backup agent.
    pub(crate) backup_session: Box<BackupSessionFn>,
    /// `None` on a worker.
    pub(crate) recovery: Option<Arc<QuorumRecovery>>,
}

impl MachineStreams for ThisMachine {
    fn log<'a>(
        &'a self,
        machine: &'a str,
        options: BootLog,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>> {
        Box::pin(read_log(self.recorder.clone(), machine == self.name, machine, options))
    }

    fn audit<'a>(
        &'a self,
        _: &'a str,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>> {
        Box::pin(async { audit::files::read(AUDIT_DIR.into()).await.map_err(Status::internal) })
    }

    fn inspect<'a>(
        &'a self,
        _: &'a str,
        inspection: Inspection,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>> {
        Box::pin(async move {
            match inspection {
                Inspection::Table(name) => {
                    let table = spawn_blocking(move || inspection::read_table(&name))
                        .await
                        .map_err(Status::internal)??;
                    Ok(stream::once(ready(Ok(Bytes::from(table.to_string())))).boxed())
                }
                Inspection::Capture { link, host, port, seconds, count } => {
                    let filter = capture::build_filter(link.as_deref(), host.as_deref(), port)?;
                    capture::start(filter, Duration::from_secs(seconds.into()), count)
                }
            }
        })
    }

    fn report<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Value, Status>> {
        Box::pin(async move {
            let asked = spawn_blocking(|| Client::connect(SOCKET)?.status()).await;
            let status = asked.map_err(Status::internal)?.map_err(Status::internal)?;
            serde_json::to_value(without_secrets(status)).map_err(Status::internal)
        })
    }

    /// Executes a machine command. Those that the node process does not handle itself go to PID 1.
    fn order<'a>(
        &'a self,
        _: &'a str,
        command: MachineCommand,
    ) -> BoxFuture<'a, Result<Value, Status>> {
        Box::pin(async move {
            match command {
                MachineCommand::ShowDrops => {
                    podium_node_network::network_policy_enforcement::drops::show().await
                }
                MachineCommand::Recover { lost } => match (&self.recovery, lost) {
                    (Some(recovery), Some(lost)) => recovery.recover(lost).await,
                    (Some(recovery), None) => Ok(recovery.survey().await),
                    (None, _) => Err(Status::bad_request("this machine is not a voter")),
                },
                MachineCommand::ShowImages => image_import::show(self.images.clone()).await,
                MachineCommand::UnloadImage { name } => {
                    image_import::unload(self.images.clone(), &name).await
                }
                command => commands::execute(command)
                    .await
                    .map_err(|error| Status::bad_request(format!("{error:#}"))),
            }
        })
    }

    fn backups<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Connection, Status>> {
        Box::pin(ready(Ok((self.backup_session)())))
    }

    fn usage<'a>(
        &'a self,
        _: &'a str,
        depth: StatsDetail,
    ) -> BoxFuture<'a, Result<Summary, Status>> {
        Box::pin(async move { (self.measure)(depth).await.map_err(Status::internal) })
    }

    fn load_images<'a>(
        &'a self,
        _: &'a str,
        archive: ImageArchive,
        body: ImageBody,
    ) -> BoxFuture<'a, Result<Vec<LoadedImage>, Status>> {
        Box::pin(async move { image_import::load(&self.images, archive, body).await })
    }

    fn metrics<'a>(
        &'a self,
        _: &'a str,
        page: MetricsEndpoint,
    ) -> BoxFuture<'a, Result<BoxStream<'static, io::Result<Bytes>>, Status>> {
        Box::pin(async move {
            let text = (self.metrics)(page).await.map_err(Status::internal)?;
            Ok(stream::once(ready(Ok(Bytes::from(text)))).boxed())
        })
    }

    fn take_image<'a>(
        &'a self,
        machine: &'a str,
        upload: OsImageUpload,
        bytes: u64,
        body: ImageBody,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let taken = (self.take_image)(upload, bytes, body).await;
            taken.map_err(|refusals| Status::refused_image(machine, &refusals))
        })
    }
}

/// Streams one boot of this machine's own log, or of the replica of the log of the peer `machine`.
pub(crate) async fn read_log(
    recorder: PathBuf,
    is_own_log: bool,
    machine: &str,
    options: BootLog,
) -> Result<BoxStream<'static, io::Result<Bytes>>, Status> {
    let machine = machine.to_owned();
    let read = spawn_blocking(move || LogPage::read(&recorder, is_own_log, &machine, options));
    let page = read
        .await
        .map_err(Status::internal)?
        .map_err(|error| Status::bad_request(error.to_string()))?;
    let text = stream::once(ready(Ok(Bytes::from(page.text))));
    // Only the current boot of this machine can be followed.
    if !(is_own_log && options.follow && options.boot == 0) {
        return Ok(text.boxed());
    }
    let log = KernelLog::open().map_err(Status::internal)?;
    Ok(text.chain(follow(log, page.until)).boxed())
}

/// The part of a boot's log that is already recorded. It is sent before any new lines are streamed.
#[derive(Debug)]
struct LogPage {
    text: String,
    /// The timestamp of the last line.
    until: Option<Duration>,
}

/// The reason why a requested boot has no log.
#[derive(Debug, thiserror::Error)]
enum BootLogError {
    #[error(
        "the boot number must not be positive: the latest boot is 0, the one before it -1, and so on"
    )]
    Positive,
    #[error("boot not found: {machine} has the logs of {kept} boots, including the current one")]
    NotKept { machine: String, kept: usize },
}

impl LogPage {
    /// Reads one boot from this machine's own log, or from the replica of a peer's log.
    fn read(
        recorder: &Path,
        is_own_log: bool,
        machine: &str,
        options: BootLog,
    ) -> Result<Self, BootLogError> {
        let boots = if is_own_log {
            flight_recorder::boots(recorder)
        } else {
            flight_recorder::boots(&recorder.join(COPIES).join(machine))
        };
        // `options.boot` is 0 for the current boot, -1 for the previous one, and so on.
        let boots_ago = usize::try_from(i64::from(options.boot).saturating_neg())
            .map_err(|_| BootLogError::Positive)?;
        let boot = boots.get(boots_ago).ok_or_else(|| BootLogError::NotKept {
            machine: machine.to_owned(),
            kept: boots.len(),
        })?;
        // A peer's shutdown cause is only known if the peer reported it after rebooting.
        let shutdown_cause =
            if is_own_log { (boots_ago > 0).then(|| boot.cause()) } else { boot.evidence().end };
        Ok(Self::new(boot, shutdown_cause, options.tail_lines))
    }

    /// Renders a boot's lines, or only the last `tail_lines`, followed by the cause of its `end`.
    fn new(boot: &RecordedBoot, end: Option<String>, tail_lines: Option<u64>) -> Self {
        let lines = boot.lines();
        let lines_max =
            tail_lines.map_or(usize::MAX, |lines| usize::try_from(lines).unwrap_or(usize::MAX));
        let mut text = String::new();
        if tail_lines.is_none() {
            let began = i64::try_from(boot.about.began).unwrap_or_default();
            let began = Timestamp::from_second(began).unwrap_or_default();
            let _ = writeln!(text, "-- {} booted at {began}", boot.about.version);
        }
        append_lines(
            &mut text,
            lines.get(lines.len().saturating_sub(lines_max)..).unwrap_or_default(),
        );
        if let Some(end) = end {
            let _ = writeln!(text, "-- how it ended: {end}");
        }
        Self { text, until: lines.last().map(|line| line.at) }
    }
}

fn append_lines(text: &mut String, lines: &[Line]) {
    for line in lines {
        let _ = writeln!(text, "{line}");
    }
}

/// Streams new kernel log lines.
fn follow(log: KernelLog, sent_until: Option<Duration>) -> BoxStream<'static, io::Result<Bytes>> {
    let parts = stream::try_unfold(log, move |mut log| async move {
        loop {
            let mut lines = log.lines().await?;
            lines.retain(|line| sent_until.is_none_or(|sent_until| line.at > sent_until));
            if !lines.is_empty() {
                let mut text = String::new();
                append_lines(&mut text, &lines);
                return Ok::<_, io::Error>(Some((Bytes::from(text), log)));
            }
        }
    });
    parts.boxed()
}

/// Removes config values from validation errors. Permission to read the status does not include permission to read the
/// config.
fn without_secrets(mut status: MachineStatus) -> MachineStatus {
    status.config.problems.iter_mut().for_each(redact);
    status
}

/// Keeps the field and the line. Any reason may quote a value.
fn redact(problem: &mut podium_init::config::Problem) {
    "is invalid; `podium machine validate FILE` shows why".clone_into(&mut problem.reason);
}

#[cfg(test)]
mod tests;
