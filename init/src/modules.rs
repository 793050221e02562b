//! Kernel module loading, by device modalias or by list, either in PID 1 or in parallel in a helper process.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::Path;

use podium_std_ext::format_chain;

use crate::console::warn;
use crate::hardware_wait;

pub(crate) mod child;
mod coldplug;
mod loader;
pub(crate) mod modprobe;
pub(crate) mod pack;

use child::ModulesChild;
pub(crate) use loader::{LoadError, ModuleList, ModuleLoader};

/// Error loading a module that another process has requested.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RequestError {
    #[error("the native provider does not support the kernel module {0}; use the QEMU provider")]
    Native(String),
    #[error("the image has no module {0}")]
    NotInImage(String),
    #[error(transparent)]
    Load(#[from] LoadError),
}

/// Loads kernel modules directly, or in the background through a helper process.
#[derive(Debug)]
pub(crate) struct Modules {
    /// Synchronous loader, which also tracks the modules that the helper has loaded.
    pub(crate) loader: ModuleLoader,
    child: Option<ModulesChild>,
    /// Errors from the list that the helper has just finished.
    failed: Option<Vec<String>>,
}

impl Modules {
    /// Opens the module directory `folder`.
    pub(crate) fn open(folder: &Path) -> Self {
        Self { loader: ModuleLoader::open(folder), child: None, failed: None }
    }

    /// Loads a module at another process's request.
    pub(crate) fn load(&mut self, name: &str) -> Result<(), RequestError> {
        if podium_init::native::is_native() {
            return match name {
                // The host's kernel loads these on first use.
                "loop" | "sctp" | "nfsv3" | "nfsv4" => Ok(()),
                _ => Err(RequestError::Native(name.to_owned())),
            };
        }
        if !self.loader.has(name) {
            return Err(RequestError::NotInImage(name.to_owned()));
        }
        Ok(self.loader.load(name)?)
    }

    /// Starts the helper and asks it to load a list.
    pub(crate) fn start_child(&mut self, list: ModuleList) -> io::Result<()> {
        let mut child = ModulesChild::spawn()?;
        child.request(list)?;
        self.child = Some(child);
        Ok(())
    }

    /// Asks the helper to load another list. Returns false if no helper is running.
    pub(crate) fn request(&mut self, list: ModuleList) -> bool {
        self.child.take_if(|child| child.request(list).is_err());
        self.child.is_some()
    }

    /// Waits for a report from the helper. Returns true once its list is finished or it has exited.
    pub(crate) fn receive(&mut self) -> bool {
        let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
        let Some(child) = &mut self.child else { return true };
        match child.receive(&mut self.loader) {
            Ok(failed) => self.failed = failed,
            Err(error) => {
                warn(&format!(
                    "the module loader process failed: {error}; loading the remaining modules in PID 1"
                ));
                self.child = None;
            }
        }
        self.failed.is_some() || self.child.is_none()
    }

    /// Waits for the helper to finish a requested list, or loads the list directly if there is no helper. Returns the
    /// errors.
    pub(crate) fn finish(&mut self, list: ModuleList) -> Vec<String> {
        while self.failed.is_none() && !self.receive() {}
        self.failed.take().unwrap_or_else(|| {
            self.loader.load_list(list).iter().map(|error| format_chain(error)).collect()
        })
    }

    /// Closes the helper's pipes, which makes it exit.
    pub(crate) fn stop_child(&mut self) {
        self.child = None;
    }

    /// Becomes readable when [`Modules::receive`] has a report to read.
    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.child.as_ref().map(ModulesChild::as_fd)
    }
}
