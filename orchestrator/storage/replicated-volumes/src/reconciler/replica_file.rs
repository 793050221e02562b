//! Bookkeeping of the completed operations on the local replica file.

use podium_types::kinds::podium::replicated_volume::{CopySnapshot, SnapshotPhase};

use super::{ExportState, File, Reservation};
use crate::DiskOperation;

impl File {
    /// Records what a completed disk operation, started in `epoch`, did to the replica file, and its error if any.
    /// Operations that do not concern the file are ignored.
    pub(super) fn record_outcome(
        &mut self,
        operation: &DiskOperation,
        epoch: u64,
        outcome: &Result<(), String>,
    ) {
        match (operation, outcome) {
            (DiskOperation::CopyOut { name, .. }, _) => {
                let phase =
                    outcome.as_ref().map_or(SnapshotPhase::Failed, |()| SnapshotPhase::Taken);
                let message = outcome.clone().err().unwrap_or_default();
                self.snapshot = Some(CopySnapshot { name: name.clone(), phase, message });
                return;
            }
            // An existing file keeps its size.
            (DiskOperation::Make { .. }, Ok(())) => {
                self.sized_for = Some(0);
                self.is_erased = false;
                self.reservation = Reservation::Unknown;
            }
            (DiskOperation::Enlarge(bytes), Ok(())) => {
                self.sized_for = Some(*bytes);
                self.reservation = Reservation::Made(None);
            }
            (DiskOperation::Reserve(bytes), Ok(())) => self.reservation = Reservation::Made(*bytes),
            (DiskOperation::Reserve(_), Err(_)) => self.reservation = Reservation::Failed,
            (DiskOperation::Erase, Ok(())) => {
                self.sized_for = None;
                self.is_erased = true;
            }
            (DiskOperation::Export, Ok(())) => self.export = ExportState::Unpublished,
            (DiskOperation::Fence, Ok(())) => {
                self.fenced_in = Some(epoch);
                self.export = ExportState::MaybeUsed;
            }
            // These outcomes, and the failures in the next arm, only update the last error.
            (DiskOperation::Open { .. } | DiskOperation::Grow(_), _) => {}
            (
                DiskOperation::Make { .. }
                | DiskOperation::Enlarge(_)
                | DiskOperation::Erase
                | DiskOperation::Export
                | DiskOperation::Fence,
                _,
            ) => {}
            _ => return,
        }
        self.last_error = outcome.clone().err().unwrap_or_default();
    }
}
