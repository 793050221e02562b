//! The progress of a running job.

use std::sync::{Arc, Mutex};

use podium_backup::bucket::Link;
use podium_limits::sizing::BACKUP_BUFFER_BYTES;
use podium_std_ext::MutexExt as _;

pub(super) struct Progress {
    pub(super) link: Arc<Link>,
    step: Mutex<String>,
}

impl Progress {
    pub(super) fn new() -> Self {
        Self { link: Link::new(BACKUP_BUFFER_BYTES.get()), step: Mutex::default() }
    }

    pub(super) fn set_step(&self, step: &str) {
        *self.step.lock_unpoisoned() = format!("{step}; ");
    }

    pub(super) fn describe(&self, task: &str) -> String {
        let step = self.step.lock_unpoisoned();
        format!(
            "{task}: {step}{} MiB uploaded, {} MiB downloaded",
            self.link.sent_bytes() >> 20,
            self.link.received_bytes() >> 20
        )
    }
}
