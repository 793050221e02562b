//! Per-pod command queue, which enforces command ordering.

use std::collections::VecDeque;

use crate::PodCommand;
use crate::planted_bugs::{Bug, active};

/// A command's ordering relative to the other commands of its pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dispatch {
    /// Starts immediately. Later commands wait for it to finish.
    Barrier,
    /// Starts after all earlier serial commands have finished.
    Serial,
    /// Starts immediately.
    Concurrent,
}

impl PodCommand {
    /// The command's ordering class.
    #[must_use]
    pub fn dispatch(&self) -> Dispatch {
        match self {
            Self::Persist(_) => Dispatch::Barrier,
            Self::PrepareVolumes
            | Self::RefreshVolumes
            | Self::StartSandbox
            | Self::AttachNetwork
            | Self::RunInstance(_)
            | Self::RemoveInstance(_)
            | Self::Resize(_)
            | Self::StopSandbox
            | Self::DetachNetwork
            | Self::RemoveVolumes
            | Self::Forget => Dispatch::Serial,
            Self::InspectImage { .. }
            | Self::PullImage { .. }
            | Self::RunHook { .. }
            | Self::RunProbe { .. }
            | Self::StopInstance { .. }
            | Self::WithdrawEndpoint
            | Self::ReportStatus(_)
            | Self::Record(_)
            | Self::DeleteObject => Dispatch::Concurrent,
        }
    }
}

/// The waiting commands of one pod.
#[derive(Debug, Clone, Default)]
pub(super) struct CommandQueue {
    /// The commands that wait for the running barrier command. `None` if no barrier is running.
    behind_barrier: Option<VecDeque<PodCommand>>,
    /// The commands that wait for the running serial command. `None` if none is running.
    serial: Option<VecDeque<PodCommand>>,
}

impl CommandQueue {
    /// Enqueues a command, or emits it if it can start now.
    pub(super) fn push(&mut self, command: PodCommand, ready: &mut Vec<PodCommand>) {
        if let Some(behind) = &mut self.behind_barrier {
            behind.push_back(command);
            return;
        }
        match command.dispatch() {
            Dispatch::Barrier => self.behind_barrier = Some(VecDeque::new()),
            Dispatch::Serial => match &mut self.serial {
                Some(waiting) if !active(Bug::BuildOutOfOrder) => {
                    waiting.push_back(command);
                    return;
                }
                Some(_) | None => self.serial = Some(VecDeque::new()),
            },
            Dispatch::Concurrent => {}
        }
        ready.push(command);
    }

    /// Completes a command and emits the commands that it unblocks.
    pub(super) fn done(&mut self, dispatch: Dispatch, ready: &mut Vec<PodCommand>) {
        match dispatch {
            Dispatch::Barrier => {
                for command in self.behind_barrier.take().into_iter().flatten() {
                    self.push(command, ready);
                }
            }
            Dispatch::Serial => {
                let mut waiting = self.serial.take().unwrap_or_default();
                if let Some(next) = waiting.pop_front() {
                    ready.push(next);
                    self.serial = Some(waiting);
                }
            }
            Dispatch::Concurrent => {}
        }
    }

    /// Drops the commands that have not begun.
    pub(super) fn cancel_waiting(&mut self) {
        self.behind_barrier.iter_mut().chain(&mut self.serial).for_each(VecDeque::clear);
    }

    /// Whether no barrier or serial command is running or queued.
    pub(super) fn is_idle(&self) -> bool {
        self.behind_barrier.is_none() && self.serial.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::{CommandQueue, Dispatch};
    use crate::{Instance, PodCommand, PodRecord, PodRecordV1};
    use proptest::prelude::*;

    /// A command with an identifying number.
    fn command(dispatch: Dispatch, number: u32) -> PodCommand {
        let instance = Instance { container: "c".to_owned(), attempt: number };
        match dispatch {
            Dispatch::Barrier => {
                let uid = number.to_string();
                PodCommand::Persist(Box::new(PodRecord::V1(PodRecordV1 {
                    uid,
                    ..PodRecordV1::default()
                })))
            }
            Dispatch::Serial => PodCommand::RunInstance(instance),
            Dispatch::Concurrent => PodCommand::StopInstance { instance, force: false },
        }
    }

    fn number(command: &PodCommand) -> u32 {
        match command {
            PodCommand::Persist(record) => record.uid().parse().expect("a number"),
            PodCommand::RunInstance(instance) | PodCommand::StopInstance { instance, .. } => {
                instance.attempt
            }
            other => panic!("{other:?} was never commanded"),
        }
    }

    /// Random steps that either push a command or complete any running one.
    fn steps() -> impl Strategy<Value = Vec<Result<Dispatch, usize>>> {
        let kind = prop_oneof![
            Just(Dispatch::Barrier),
            Just(Dispatch::Serial),
            Just(Dispatch::Concurrent)
        ];
        prop::collection::vec(prop_oneof![kind.prop_map(Ok), (0..8_usize).prop_map(Err)], 0..60)
    }

    proptest! {
        #[test]
        fn commands_start_once_in_order_and_wait_for_earlier_barriers(steps in steps()) {
            let mut queue = CommandQueue::default();
            let mut running = Vec::<(u32, Dispatch)>::new();
            let mut begun = Vec::<(u32, Dispatch)>::new();
            let mut commanded = 0;
            // Append completions until no command is running.
            let rest = std::iter::repeat_n(Err(0), 2 * steps.len());
            for step in steps.into_iter().chain(rest) {
                let mut ready = Vec::new();
                match step {
                    Ok(dispatch) => {
                        queue.push(command(dispatch, commanded), &mut ready);
                        commanded += 1;
                    }
                    Err(_) if running.is_empty() => {}
                    Err(which) => {
                        let (_, dispatch) = running.remove(which % running.len());
                        queue.done(dispatch, &mut ready);
                    }
                }
                for command in ready {
                    let one = (number(&command), command.dispatch());
                    let serial = |(_, dispatch): &&(u32, Dispatch)| *dispatch == Dispatch::Serial;
                    if one.1 == Dispatch::Serial {
                        prop_assert_eq!(running.iter().filter(serial).count(), 0, "two at a time");
                        prop_assert!(begun.iter().filter(serial).all(|before| before.0 < one.0));
                    }
                    let barred = running.iter().any(|(before, dispatch)| *dispatch == Dispatch::Barrier && *before < one.0);
                    prop_assert!(!barred, "{one:?} did not wait for a barrier");
                    running.push(one);
                    begun.push(one);
                }
            }
            prop_assert!(queue.is_idle());
            begun.sort_by_key(|(number, _)| *number);
            prop_assert!(begun.into_iter().map(|(number, _)| number).eq(0..commanded));
        }
    }
}
