//! The I/O of a restore in the CLI: API requests, the data of volumes, and progress.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::Duration;

use podium_restore::{Destination, Item, Progress, Request, RestoreError};
use serde_json::Value;

use super::report::{format_table, format_undo};
use super::requests::{Sender, interrupt};
use crate::connect::Api;
use crate::{progress, secret};

/// Supplies the data of claims.
pub(crate) trait DataSource {
    /// See [`Destination::approve`].
    fn check(&self, _items: &[Item]) -> anyhow::Result<()> {
        Ok(())
    }

    /// Whether the volumes that it replaces are on a lost machine.
    fn replaces_lost_volumes(&self) -> bool {
        false
    }

    /// See [`Destination::copy_data`].
    fn copy(
        &self,
        _item: &Item,
        _claim: &Value,
        _volume: Option<&mut Value>,
    ) -> anyhow::Result<()> {
        Ok(())
    }
}

/// For a restore that copies no data.
pub(crate) struct NoData;

impl DataSource for NoData {}

pub(crate) struct Client<'a> {
    sender: Sender<'a>,
    data: &'a dyn DataSource,
    id: String,
    shows_plan: Cell<bool>,
}

impl<'a> Client<'a> {
    pub(crate) fn new(api: &'a Api, data: &'a dyn DataSource) -> anyhow::Result<Self> {
        let id = hex::encode(&secret::random()?[..16]);
        Ok(Self { sender: Sender::new(api)?, data, id, shows_plan: Cell::new(false) })
    }

    pub(super) fn show_next_plan(&self) {
        self.shows_plan.set(true);
    }

    pub(crate) fn has_written(&self) -> bool {
        self.sender.has_written.load(Ordering::Relaxed)
    }
}

impl Destination for Client<'_> {
    async fn send(&self, request: Request<'_>) -> Result<Value, RestoreError> {
        self.sender.send(request)
    }

    async fn send_all(&self, requests: &[Request<'_>]) -> Vec<Result<Value, RestoreError>> {
        self.sender.send_all(requests)
    }

    fn is_current(&self) -> bool {
        self.sender.is_current
    }

    async fn sleep(&self) {
        std::thread::sleep(Duration::from_secs(1));
    }

    fn generate_id(&self) -> String {
        self.id.clone()
    }

    fn report(&self, progress: Progress<'_>) {
        match progress {
            Progress::Waiting(object) => {
                progress::set_detail("objects", &format!("waiting for the deletion of {object}"));
            }
            Progress::Created { done, total } => {
                progress::set_detail("objects", &format!("{done} of {total} objects"));
            }
            Progress::Replacing { entry } => {
                progress::note(format_undo(entry));
                if self.data.replaces_lost_volumes() {
                    progress::note(
                        "That works only if the lost machine returns with its disk before you remove it.",
                    );
                }
            }
            Progress::SideEffect(change) => progress::note(change),
        }
    }

    fn approve(&self, items: &[Item]) -> Result<(), RestoreError> {
        if self.shows_plan.take() && items.iter().any(Item::is_pending) {
            progress::note(format_table(items.iter()));
        }
        self.data.check(items).map_err(|error| {
            interrupt(if self.has_written() { error } else { error.context("nothing was changed") })
        })
    }

    async fn copy_data(
        &self,
        item: &Item,
        claim: &Value,
        volume: Option<&mut Value>,
    ) -> Result<(), RestoreError> {
        self.data.copy(item, claim, volume).map_err(|error| {
            error.downcast().unwrap_or_else(|error| {
                interrupt(error.context(format!("cannot copy the data of {}", item.key)))
            })
        })
    }
}
