//! Kernel modules: by the modalias of a device, or by a list; loaded here, or by a child on another processor.

use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::Path;

use crate::console::{chain, warn};
use crate::hardware_wait;

pub(crate) mod child;
mod loader;

use child::ModulesChild;
pub(crate) use loader::{ModuleList, ModuleLoader};

/// Loads modules, and has lists of them loaded while PID 1 does something else.
#[derive(Debug)]
pub(crate) struct Modules {
    /// Loads here and now, and knows what the child has loaded.
    pub(crate) loader: ModuleLoader,
    child: Option<ModulesChild>,
    /// What the child could not load of the list that it has just finished.
    failed: Option<Vec<String>>,
}

impl Modules {
    /// The modules of `folder`.
    pub(crate) fn open(folder: &Path) -> Self {
        Self { loader: ModuleLoader::open(folder), child: None, failed: None }
    }

    /// Loads one that a program asks for.
    pub(crate) fn load(&mut self, name: &str) -> Result<(), String> {
        if podium_init::native::is_native() {
            return match name {
                // The host's kernel loads these on first use.
                "loop" | "sctp" | "nfsv3" | "nfsv4" => Ok(()),
                _ => Err(format!(
                    "the native provider does not support the kernel module {name}; use the QEMU provider"
                )),
            };
        }
        if !self.loader.has(name) {
            return Err(format!("the image has no module {name}"));
        }
        self.loader.load(name).map_err(|error| chain(&error))
    }

    /// Starts the child, and has it load a list.
    pub(crate) fn start_child(&mut self, list: ModuleList) -> io::Result<()> {
        let mut child = ModulesChild::spawn()?;
        child.request(list)?;
        self.child = Some(child);
        Ok(())
    }

    /// Has the child load another list. False if there is no child that could.
    pub(crate) fn request(&mut self, list: ModuleList) -> bool {
        self.child.take_if(|child| child.request(list).is_err());
        self.child.is_some()
    }

    /// Waits until the child says something. True if there is nothing more to wait for: its list is finished, or there is no
    /// child any more.
    pub(crate) fn receive(&mut self) -> bool {
        let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
        let Some(child) = &mut self.child else { return true };
        match child.receive(&mut self.loader) {
            Ok(failed) => self.failed = failed,
            Err(error) => {
                warn(&format!("the loader: {error}; its work is done here"));
                self.child = None;
            }
        }
        self.failed.is_some() || self.child.is_none()
    }

    /// Waits until a list that the child was asked for is finished, or loads it here if there is no child. What could not be
    /// loaded is returned.
    pub(crate) fn finish(&mut self, list: ModuleList) -> Vec<String> {
        while self.failed.is_none() && !self.receive() {}
        self.failed.take().unwrap_or_else(|| {
            self.loader.load_list(list).iter().map(|error| chain(error)).collect()
        })
    }

    /// Lets the child end.
    pub(crate) fn stop_child(&mut self) {
        self.child = None;
    }

    /// Readable when [`Modules::receive`] has something to hear.
    pub(crate) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.child.as_ref().map(ModulesChild::as_fd)
    }
}
