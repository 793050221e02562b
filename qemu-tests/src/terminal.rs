//! Drives a process through a pseudo-terminal, for tests of interactive commands.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::process::{Command, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use podium_local_cluster::process::Child;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

/// A running process and its pseudo-terminal.
#[derive(Debug)]
pub struct Terminal {
    keyboard: File,
    screen: String,
    program: Child,
}

impl Terminal {
    /// Starts `command` on a pseudo-terminal of this size.
    pub fn start(mut command: Command, rows: u16, columns: u16) -> anyhow::Result<Self> {
        let keyboard = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY)?;
        grantpt(&keyboard)?;
        unlockpt(&keyboard)?;
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&keyboard, size)?;
        let name = ptsname(&keyboard, Vec::new())?;
        let end = File::options().read(true).write(true).open(name.to_str()?)?;
        command.stdin(end.try_clone()?).stdout(end.try_clone()?).stderr(end);
        let program = Child::spawn(command)?;
        Ok(Self { keyboard: keyboard.into(), screen: String::new(), program })
    }

    /// Sends `text` as keyboard input.
    pub fn type_text(&mut self, text: &str) -> anyhow::Result<()> {
        Ok(self.keyboard.write_all(text.as_bytes())?)
    }

    /// Reads output up to `text` and returns what is new since the last call. Fails if the process exits or `limit` expires.
    pub fn read_until(&mut self, text: &str, limit: Duration) -> anyhow::Result<String> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(found) = self.screen.find(text) {
                let rest = self.screen.split_off(found + text.len());
                return Ok(std::mem::replace(&mut self.screen, rest));
            }
            let left = deadline.saturating_duration_since(Instant::now());
            let mut fds = [PollFd::new(&self.keyboard, PollFlags::IN)];
            if left.is_zero() || poll(&mut fds, Some(&Timespec::try_from(left)?))? == 0 {
                bail!("waited {limit:?} for {text:?} and got {:?}", self.screen);
            }
            let mut bytes = [0; 4096];
            // On Linux, reading a pseudo-terminal fails once its other side is closed.
            let read = self.keyboard.read(&mut bytes).with_context(|| {
                format!("the program has ended; waited for {text:?}, got {:?}", self.screen)
            })?;
            self.screen.push_str(&String::from_utf8_lossy(bytes.get(..read).unwrap_or_default()));
        }
    }

    /// Waits up to `limit` for the process to exit.
    pub fn wait(&mut self, limit: Duration) -> anyhow::Result<ExitStatus> {
        self.program
            .wait_for(limit)?
            .with_context(|| format!("the process is still running after {limit:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_has_requested_size_and_delivers_input() {
        let mut command = Command::new("sh");
        command.args(["-c", "stty size; read word; echo \"<$word>\"; exit 7"]);
        let mut terminal = Terminal::start(command, 33, 77).expect("start");
        let limit = Duration::from_secs(60);
        terminal.read_until("33", limit).expect("the rows");
        terminal.read_until("77", limit).expect("the columns");
        terminal.type_text("hello\n").expect("type");
        terminal.read_until("<hello>", limit).expect("the word");
        assert_eq!(terminal.wait(limit).expect("an end").code(), Some(7));
    }
}
