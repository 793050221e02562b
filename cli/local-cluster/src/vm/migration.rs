//! A machine's memory and devices as a file: QEMU's own migration, to a file and back.
//!
//! Of a page of zeroes the stream has nine bytes, and zstd leaves nothing of them.

use std::fs::File;
use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::json;

use super::{QemuProcess, Vm};

/// The host's page cache takes more; QEMU's own limit is for networks.
const BYTES_PER_SECOND: u64 = 10 << 30;
/// zstd's fastest level: whoever waits for a file that is a tenth smaller waits twice as long.
const COMPRESSION: i32 = 1;
/// QEMU connects at once, or never.
const CONNECT_LIMIT: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };
/// From the stream's end to QEMU's word that it was whole.
const END_LIMIT: Duration = Duration::from_secs(60);

impl Vm {
    /// Writes the memory and the devices of the machine, which is paused, to `file`. It can go on afterwards.
    ///
    /// # Errors
    /// The machine is off, QEMU refuses or fails, or the file cannot be written.
    pub(crate) fn save_memory(&mut self, file: &Path) -> anyhow::Result<()> {
        let socket = self.socket("memory");
        let _ = std::fs::remove_file(&socket);
        let listener = UnixListener::bind(&socket).with_context(|| socket.display().to_string())?;
        let name = self.name();
        let Some(running) = &mut self.running else { bail!("{name} is off") };
        ensure!(running.paused, "{name} is not paused");
        let limit = json!({ "max-bandwidth": BYTES_PER_SECOND });
        running.qmp.command("migrate-set-parameters", limit)?;
        running.qmp.command("migrate", json!({ "uri": format!("unix:{}", socket.display()) }))?;
        let mut stream = accept(&listener)?;
        let context = || file.display().to_string();
        let mut out = zstd::Encoder::new(File::create(file).with_context(context)?, COMPRESSION)?;
        io::copy(&mut stream, &mut out).with_context(context)?;
        out.finish().with_context(context)?;
        running.wait_until("query-migrate", "completed")
    }

    /// Starts QEMU without booting the machine: [`Self::load_memory`] is to follow.
    ///
    /// # Errors
    /// It is on already, or QEMU does not start; QEMU's words are in the error.
    pub(crate) fn start_frozen(&mut self) -> anyhow::Result<()> {
        ensure!(!self.is_on(), "{} is on already", self.name());
        let mut command = self.qemu()?;
        command.args(["-incoming", "fd:0"]).stdin(Stdio::piped());
        self.start(command)
    }

    /// Gives the machine the memory and the devices of `file`; then it is paused where it was saved.
    ///
    /// # Errors
    /// The file is damaged or another machine's; QEMU's words are in the error.
    pub(crate) fn load_memory(&mut self, file: &Path) -> anyhow::Result<()> {
        let loaded = self.feed(file);
        loaded.map_err(|error| self.explained(error)).with_context(|| file.display().to_string())
    }

    fn feed(&mut self, file: &Path) -> anyhow::Result<()> {
        let running = self.running.as_mut().context("the machine is off")?;
        let mut pipe =
            running.process.take_stdin().context("the machine was not started frozen")?;
        io::copy(&mut zstd::Decoder::new(File::open(file)?)?, &mut pipe)?;
        drop(pipe);
        running.wait_until("query-status", "paused")?;
        running.paused = true;
        Ok(())
    }
}

impl QemuProcess {
    /// Asks QEMU until the answer's status is `wanted`.
    fn wait_until(&mut self, query: &str, wanted: &str) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let answer = self.qmp.command(query, json!({}))?;
            let status = answer["status"].as_str().unwrap_or_default();
            if status == wanted {
                return Ok(());
            }
            ensure!(status != "failed" && started.elapsed() < END_LIMIT, "QEMU says {answer}");
            std::thread::park_timeout(Duration::from_millis(5));
        }
    }
}

fn accept(listener: &UnixListener) -> anyhow::Result<UnixStream> {
    let mut fds = [PollFd::new(listener, PollFlags::IN)];
    ensure!(poll(&mut fds, Some(&CONNECT_LIMIT))? > 0, "QEMU does not send the machine's memory");
    Ok(listener.accept()?.0)
}
