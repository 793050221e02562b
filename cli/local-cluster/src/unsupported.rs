//! Replacements for the Linux-only modules, so that the CLI compiles on other systems. Their types have no values.

const NEEDS_LINUX: &str = "local clusters need Linux";

pub mod native {
    use std::convert::Infallible;
    use std::path::{Path, PathBuf};
    use std::sync::Arc;
    use std::time::{Duration, SystemTime};

    use anyhow::{Result, bail};

    use super::NEEDS_LINUX;
    use crate::{ClusterOptions, boot::OsImage, layout::Layout, vm::VmOptions};

    pub fn clean_up(_: &Layout) -> Result<()> {
        bail!(NEEDS_LINUX)
    }

    pub(crate) fn reject(_: bool, _: &str) -> Result<()> {
        bail!(NEEDS_LINUX)
    }

    pub(crate) fn is_native_disk(_: &Path) -> bool {
        false
    }

    #[derive(Debug)]
    pub(crate) struct Host {
        pub(crate) network: Network,
        pub(crate) limitations: Vec<String>,
        pub(crate) kernel: String,
    }

    #[derive(Debug)]
    pub(crate) struct Network {
        pub(crate) fallback_overlay: Option<&'static str>,
        never: Infallible,
    }

    #[derive(Debug)]
    pub(crate) enum Machine {}

    impl Host {
        pub(crate) fn prepare(_: &ClusterOptions, _: &OsImage) -> Result<Self> {
            bail!(NEEDS_LINUX)
        }
    }

    #[rustfmt::skip]
    impl Network {
        pub(crate) fn namespace_path(&self) -> PathBuf { match self.never {} }
        pub(crate) fn start_relay(&self, _: impl Iterator) -> Result<()> { match self.never {} }
        pub(crate) fn set_through_switch(&self, _: u16, _: bool) -> Result<()> { match self.never {} }
    }

    #[rustfmt::skip]
    impl Machine {
        pub(crate) fn new(host: Arc<Host>, _: u16, _: &Path) -> Result<Self> { match host.network.never {} }
        pub(crate) fn socket_directory(&self) -> PathBuf { match *self {} }
        pub(crate) fn power_on(&mut self, _: &VmOptions, _: &Path) -> Result<()> { match *self {} }
        pub(crate) fn cut_power(&mut self) -> Result<()> { match *self {} }
        pub(crate) fn shut_down(&self, _: Duration) -> Result<bool> { match *self {} }
        pub(crate) fn wait_off(&self, _: Duration) -> bool { match *self {} }
        pub(crate) fn set_paused(&self, _: bool) -> Result<()> { match *self {} }
        pub(crate) fn is_paused(&self) -> bool { match *self {} }
        pub(crate) fn is_on(&self) -> bool { match *self {} }
        pub(crate) fn process_id(&self) -> Option<u32> { match *self {} }
        pub(crate) fn reboots(&self) -> Vec<SystemTime> { match *self {} }
    }
}

pub mod process {
    use std::io::{Error, ErrorKind, Result};
    use std::process::{ChildStdin, ChildStdout, Command, ExitStatus};
    use std::time::Duration;

    use rustix::process::Signal;

    #[derive(Debug)]
    pub enum Child {}

    #[rustfmt::skip]
    impl Child {
        pub fn spawn(_: Command) -> Result<Self> { Err(Error::new(ErrorKind::Unsupported, super::NEEDS_LINUX)) }
        pub fn id(&self) -> u32 { match *self {} }
        pub fn take_stdout(&mut self) -> Option<ChildStdout> { match *self {} }
        pub fn take_stdin(&mut self) -> Option<ChildStdin> { match *self {} }
        pub fn wait_for(&mut self, _: Duration) -> Result<Option<ExitStatus>> { match *self {} }
        pub fn signal(&self, _: Signal) -> Result<()> { match *self {} }
        pub fn kill(&mut self) -> Result<()> { match *self {} }
    }
}
