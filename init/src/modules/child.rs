//! Module loader helper process (`init modules`), which has only CAP_SYS_MODULE.
//!
//! Under emulation, loading the data path's modules takes most of a second on the calling CPU. The helper does this in
//! parallel while PID 1 sets up the disk and network. Later it loads the modules that the node does not wait for, while
//! PID 1 handles events.
//!
//! PID 1 sends a [`ModuleList`]; the helper responds with one [`Report`] per module and then [`Report::Done`]. It exits
//! when PID 1 closes the pipe. If it dies, PID 1 loads the rest of the list itself, using /sys/module to detect modules
//! that are already loaded.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::{Command, ExitCode, Stdio};

use podium_init::protocol::frame::{self, FrameBuffer};
use podium_std_ext::format_chain;
use rustix::thread::CapabilitySet;
use serde::{Deserialize, Serialize};

use super::{ModuleList, ModuleLoader};

/// A message from the helper to PID 1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Report {
    /// The named module was loaded.
    Loaded(String),
    /// A module failed to load, with this error.
    Failed(String),
    /// The list is complete.
    Done,
}

/// PID 1's handle to the helper process.
#[derive(Debug)]
pub(crate) struct ModulesChild {
    requests: File,
    reports: File,
    inbox: FrameBuffer,
    failed: Vec<String>,
}

impl ModulesChild {
    /// Starts the child; it waits for the first list.
    pub(crate) fn spawn() -> io::Result<Self> {
        let mut command = Command::new("/init");
        command.arg("modules").env_clear().stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = crate::spawn::spawn(&mut command)?;
        let (Some(stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(io::Error::other("the child has no pipes"));
        };
        Ok(Self {
            requests: File::from(OwnedFd::from(stdin)),
            reports: File::from(OwnedFd::from(stdout)),
            inbox: FrameBuffer::default(),
            failed: Vec::new(),
        })
    }

    /// Requests a list. Never blocks, because the pipe buffer is far larger than all requests together.
    pub(crate) fn request(&mut self, list: ModuleList) -> io::Result<()> {
        self.requests.write_all(&frame::encode(&list).map_err(io::Error::other)?)
    }

    /// Waits for reports and records loaded modules in the loader. Returns the list's errors once it is complete.
    pub(crate) fn receive(&mut self, loader: &mut ModuleLoader) -> io::Result<Option<Vec<String>>> {
        let mut buffer = [0u8; 4096];
        match self.reports.read(&mut buffer) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => self.inbox.push(buffer.get(..count).unwrap_or_default()),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
        while let Some(report) = self.inbox.next().map_err(io::Error::other)? {
            match report {
                Report::Loaded(name) => loader.mark_loaded(name),
                Report::Failed(text) => self.failed.push(text),
                Report::Done => return Ok(Some(std::mem::take(&mut self.failed))),
            }
        }
        Ok(None)
    }
}

impl AsFd for ModulesChild {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.reports.as_fd()
    }
}

/// Entry point of the helper process. Runs until PID 1 closes the pipe.
pub(crate) fn run() -> ExitCode {
    let served = crate::spawn::keep_capabilities(CapabilitySet::SYS_MODULE).and_then(|()| {
        let loader = ModuleLoader::open("/lib/modules".as_ref());
        serve(loader, io::stdin().lock(), io::stdout().lock())
    });
    if served.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Loads each requested module list, and reports the loaded modules and the errors. Returns when `requests` closes.
fn serve(
    mut loader: ModuleLoader,
    mut requests: impl io::Read,
    mut reports: impl io::Write,
) -> io::Result<()> {
    let mut inbox = FrameBuffer::default();
    let mut buffer = [0u8; 256];
    loop {
        while let Some(list) = inbox.next::<ModuleList>().map_err(io::Error::other)? {
            let already_loaded = loader.loaded.clone();
            let failed = loader.load_list(list);
            let failed = failed.iter().map(|error| Report::Failed(format_chain(error)));
            let loaded = loader.loaded.difference(&already_loaded).cloned().map(Report::Loaded);
            for report in loaded.chain(failed).chain([Report::Done]) {
                reports.write_all(&frame::encode(&report).map_err(io::Error::other)?)?;
            }
            reports.flush()?;
        }
        match requests.read(&mut buffer)? {
            0 => return Ok(()),
            count => inbox.push(buffer.get(..count).unwrap_or_default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Modules;
    use super::*;

    /// Returns the helper's reports for these lists.
    fn answers(loader: ModuleLoader, lists: &[ModuleList]) -> Vec<Report> {
        let requests: Vec<u8> =
            lists.iter().flat_map(|list| frame::encode(list).expect("encodes")).collect();
        let mut said = Vec::new();
        serve(loader, requests.as_slice(), &mut said).expect("served");
        let mut inbox = FrameBuffer::default();
        inbox.push(&said);
        std::iter::from_fn(|| inbox.next().expect("decodes")).collect()
    }

    #[test]
    fn helper_reports_failures_and_ends_each_list_with_done() {
        let folder = tempfile::tempdir().expect("a folder");
        let index = "module podium_absent\nload data podium_absent\n";
        std::fs::write(folder.path().join("index"), index).expect("written");
        let said =
            answers(ModuleLoader::open(folder.path()), &[ModuleList::Data, ModuleList::Late]);
        assert!(
            matches!(said.as_slice(), [Report::Failed(text), Report::Done, Report::Done]
                if text.contains("podium_absent")),
            "{said:?}"
        );
    }

    #[test]
    fn modules_loaded_by_helper_are_not_reloaded() {
        let (mut reports, written) = io::pipe().expect("a pipe");
        let (_unread, requests) = io::pipe().expect("a pipe");
        let mut written = File::from(OwnedFd::from(written));
        for report in [Report::Loaded("veth".into()), Report::Failed("x".into()), Report::Done] {
            written.write_all(&frame::encode(&report).expect("encodes")).expect("written");
        }
        let child = ModulesChild {
            requests: File::from(OwnedFd::from(requests)),
            reports: File::from(OwnedFd::from(reports.try_clone().expect("cloned"))),
            inbox: FrameBuffer::default(),
            failed: Vec::new(),
        };
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::write(folder.path().join("index"), "module veth\nload data veth\n")
            .expect("written");
        let loader = ModuleLoader::open(folder.path());
        let mut modules = Modules { loader, child: Some(child), failed: None };
        assert_eq!(modules.finish(ModuleList::Data), ["x"]);
        assert!(modules.loader.load_list(ModuleList::Data).is_empty(), "there is no file to load");
        // If the helper dies, PID 1 must take over its work instead of waiting forever.
        drop(written);
        assert!(modules.finish(ModuleList::Data).is_empty());
        assert!(modules.child.is_none());
        assert_eq!(reports.read(&mut [0; 1]).expect("the end"), 0);
    }
}
