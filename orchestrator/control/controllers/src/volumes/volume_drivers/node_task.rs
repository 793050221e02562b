//! Decides what a node must do next for an Allotment (a request to allocate storage for a volume or snapshot), and
//! which status it reports afterwards. The code does no I/O. It runs on the nodes and in the cluster simulator, not in
//! the controller manager.

use podium_types::kinds::podium::allotment::{Allotment, AllotmentPhase, AllotmentStatus};

/// A node's next operation on an Allotment (the storage allocated to a built-in volume or snapshot).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    /// Create the volume: the node has never reported it created.
    Create,
    /// Expand the volume to the requested size.
    Grow,
    /// Erase the volume, as requested.
    Erase,
    /// Report the volume lost. It is never recreated, because it would be empty.
    MarkLost,
    /// Report that a lost volume's disk is back.
    MarkFound,
}

const LOST: &str = "the volume's backing file was not found on any disk: the machine was reset, or a disk is missing";

/// Returns the next task. `exists` is whether the volume currently exists on the node.
#[must_use]
pub fn task(allotment: &Allotment, exists: bool) -> Option<Task> {
    let Allotment { spec, status, .. } = allotment;
    match status.phase {
        Some(AllotmentPhase::Erased) => None,
        _ if spec.erase => Some(Task::Erase),
        Some(AllotmentPhase::Refused) if status.failed => None,
        None | Some(AllotmentPhase::Refused) => Some(Task::Create),
        Some(AllotmentPhase::Lost) => exists.then_some(Task::MarkFound),
        Some(AllotmentPhase::Ready) if !exists => Some(Task::MarkLost),
        Some(AllotmentPhase::Ready) => (spec.bytes > status.bytes).then_some(Task::Grow),
    }
}

/// Returns the Allotment's new status after a task that returned this size or error.
#[must_use]
pub fn next_status(
    before: &AllotmentStatus,
    task: Task,
    outcome: Result<u64, String>,
) -> AllotmentStatus {
    let (phase, bytes, message) = match (task, outcome) {
        (Task::Create | Task::Grow, Ok(bytes)) => {
            (Some(AllotmentPhase::Ready), bytes, String::new())
        }
        (Task::Erase, Ok(_)) => (Some(AllotmentPhase::Erased), 0, String::new()),
        (Task::MarkLost, _) => (Some(AllotmentPhase::Lost), before.bytes, LOST.to_owned()),
        (Task::MarkFound, _) => (Some(AllotmentPhase::Ready), before.bytes, String::new()),
        (Task::Create, Err(error)) => (Some(AllotmentPhase::Refused), 0, error),
        (Task::Grow | Task::Erase, Err(error)) => (before.phase, before.bytes, error),
    };
    // Ignore digits: free space differs at each attempt and does not justify a write.
    let without_digits =
        |text: &str| text.replace(|character: char| character.is_ascii_digit(), "");
    let is_new_message = without_digits(&message) != without_digits(&before.message);
    AllotmentStatus {
        phase,
        bytes,
        message: if is_new_message { message } else { before.message.clone() },
        ..before.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(allotment: &mut Allotment, exists: bool, outcome: Result<u64, &str>) -> Option<Task> {
        let task = task(allotment, exists)?;
        allotment.status = next_status(&allotment.status, task, outcome.map_err(str::to_owned));
        Some(task)
    }

    #[test]
    fn failed_snapshot_is_not_retried_but_can_be_erased() {
        let mut allotment = Allotment::default();
        after(&mut allotment, false, Err("no room"));
        allotment.status.failed = true;
        assert_eq!(task(&allotment, false), None);
        allotment.spec.erase = true;
        assert_eq!(task(&allotment, false), Some(Task::Erase));
    }

    #[test]
    fn volume_is_never_recreated_and_is_erased_only_on_request() {
        let mut allotment = Allotment::default();
        assert_eq!(after(&mut allotment, false, Err("no room")), Some(Task::Create));
        assert_eq!(after(&mut allotment, false, Ok(16)), Some(Task::Create));
        assert_eq!(after(&mut allotment, true, Ok(0)), None);
        allotment.spec.bytes = 32;
        assert_eq!(after(&mut allotment, false, Ok(0)), Some(Task::MarkLost));
        assert_eq!(after(&mut allotment, false, Ok(0)), None);
        assert_eq!(after(&mut allotment, true, Ok(0)), Some(Task::MarkFound));
        assert_eq!(after(&mut allotment, true, Err("3 left")), Some(Task::Grow));
        assert_eq!(after(&mut allotment, true, Err("2 left")), Some(Task::Grow));
        assert_eq!((allotment.status.bytes, allotment.status.message.as_str()), (16, "3 left"));
        allotment.spec.erase = true;
        assert_eq!(after(&mut allotment, true, Err("in use")), Some(Task::Erase));
        assert_eq!(after(&mut allotment, true, Ok(0)), Some(Task::Erase));
        assert_eq!(after(&mut allotment, false, Ok(0)), None);
    }
}
