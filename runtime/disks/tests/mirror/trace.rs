//! Block requests, as the kernel traces them.

use super::*;

/// An event of the tracepoint `block_bio_queue`.
#[derive(Debug)]
pub(crate) struct Request {
    /// `MAJOR:MINOR`.
    pub(crate) device: String,
    /// The flags as blktrace prints them. A leading `F` asks for a flush before the request.
    pub(crate) flags: String,
    pub(crate) sector: u64,
    pub(crate) sectors: u64,
}

impl Request {
    fn parse(line: &str) -> Option<Self> {
        let words: Vec<&str> = line.split_once("block_bio_queue: ")?.1.split(' ').collect();
        Some(Self {
            device: words[0].replace(',', ":"),
            flags: words[1].to_owned(),
            sector: words[2].parse().unwrap(),
            sectors: words[4].parse().unwrap(),
        })
    }

    pub(crate) fn is_flush(&self) -> bool {
        self.flags.starts_with('F') && self.sectors == 0
    }

    pub(crate) fn is_write_after_flush(&self) -> bool {
        self.flags.starts_with("FW") && self.sectors > 0
    }
}

/// Returns the requests that all block devices get during `work`.
pub(crate) fn trace_requests(work: impl FnOnce()) -> Vec<Request> {
    let folder = tempfile::tempdir().unwrap();
    mount("tracefs", folder.path(), "tracefs", MountFlags::empty(), None).unwrap();
    let switch = folder.path().join("events/block/block_bio_queue/enable");
    fs::write(folder.path().join("trace"), "").unwrap();
    fs::write(folder.path().join("buffer_size_kb"), "8192").unwrap();
    fs::write(&switch, "1").unwrap();
    work();
    fs::write(&switch, "0").unwrap();
    let trace = fs::read_to_string(folder.path().join("trace")).unwrap();
    unmount(folder.path(), UnmountFlags::empty()).unwrap();
    trace.lines().filter_map(Request::parse).collect()
}
