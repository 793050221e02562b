//! Tests of membership file persistence and power-loss safety.

use futures::executor::block_on;
use podium_store::disk::memory::MemoryDisk;

use super::*;
use crate::{LogPosition, MachineIdentity, MemberList};

fn set() -> MemberSet {
    let machine = |number: u8| MachineIdentity {
        member: u64::from(number),
        name: format!("n{number}"),
        public_key: vec![number; 4],
    };
    MemberSet::new(ClusterId(7), [machine(1), machine(2)])
}

fn files() -> (MemoryDisk, StateFiles) {
    let disk = MemoryDisk::default();
    (disk.clone(), StateFiles::new(Arc::new(disk)))
}

fn accepted(set: Option<MemberSet>) -> BootstrapState {
    BootstrapState::Blank { accepted: set }
}

#[test]
fn accepted_member_set_survives_power_loss_until_discarded() {
    let (disk, files) = files();
    let read = || {
        let after = StateFiles::new(Arc::new(disk.after_power_cut()));
        block_on(after.read(false)).expect("a standing")
    };
    assert_eq!(read(), accepted(None));
    block_on(files.accept(&set())).expect("accepted");
    assert_eq!(read(), accepted(Some(set())));
    block_on(files.release()).expect("released");
    block_on(files.release()).expect("released already");
    assert_eq!(read(), accepted(None));
}

#[test]
fn member_state_survives_power_loss_at_any_step() {
    let (_, files) = files();
    block_on(files.accept(&set())).expect("accepted");
    for _ in 0..2 {
        let standing = block_on(files.read(true)).expect("a standing");
        assert_eq!(standing, BootstrapState::Member(ClusterId(7)));
    }
    let lost = block_on(files.read(false)).expect_err("the store is gone");
    assert!(lost.to_string().contains("STATE has lost the store"), "{lost}");
}

#[test]
fn worker_join_state_is_persisted() {
    let (_, files) = files();
    let joined = JoinResponse {
        cluster: ClusterId(u128::MAX),
        authority_pem: "pem".to_owned(),
        pods: "10.244.3.0/24".to_owned(),
        voters: vec![vec![1, 2]],
    };
    block_on(files.write_joined(&joined)).expect("kept");
    let standing = block_on(files.read(false)).expect("a standing");
    assert_eq!(standing, BootstrapState::Worker(joined.cluster));
    assert_eq!(block_on(files.read_joined()).expect("read"), Some(joined));
}

#[test]
fn worker_becomes_member_once_it_has_a_store_and_worker_again_after_leaving() {
    let joined = JoinResponse {
        cluster: ClusterId(7),
        authority_pem: "pem".to_owned(),
        pods: "10.244.3.0/24".to_owned(),
        voters: vec![vec![1, 2]],
    };
    let membership = |member, index| {
        let at = LogPosition { term: 1, index };
        MembershipState { member, list: MemberList { at, ..MemberList::default() } }
    };
    let standing =
        |files: &StateFiles, has_store| block_on(files.read(has_store)).expect("a standing");
    let (worker, member) =
        (BootstrapState::Worker(ClusterId(7)), BootstrapState::Member(ClusterId(7)));
    let (_, founder) = files();
    block_on(founder.accept(&set())).expect("accepted");
    assert_eq!(standing(&founder, true), member);
    let (_, later) = files();
    block_on(later.write_joined(&joined)).expect("kept");
    block_on(later.write_membership(&membership(Some(4), 8))).expect("kept");
    assert_eq!(standing(&later, false), worker, "it has a seat and not the log");
    for files in [founder, later] {
        assert_eq!(standing(&files, true), member);
        block_on(files.leave(&joined, &membership(None, 9))).expect("left");
        assert_eq!(standing(&files, true), worker, "whatever is left of the log");
        assert_eq!(block_on(files.read_membership()).expect("read"), membership(None, 9));
        block_on(files.write_membership(&membership(Some(5), 10))).expect("kept");
        assert_eq!(standing(&files, true), member);
    }
}

#[test]
fn accepted_member_set_in_format_v1_stays_readable() {
    let (disk, files) = files();
    block_on(files.accept(&set())).expect("accepted");
    let bytes = block_on(files.read_file(ACCEPTED)).expect("read").expect("the file");
    let mut golden = vec![VERSION, 7, 2];
    for machine in set().machines {
        golden.extend(machine.0.0);
        golden.extend([machine.1.member as u8, 2, b'n', b'0' + machine.1.member as u8, 4]);
        golden.extend(machine.1.public_key);
    }
    assert_eq!(bytes, golden);
    let other = block_on(disk.create(ACCEPTED)).expect("a file");
    block_on(other.write(0, Bytes::from_static(&[9]))).expect("written");
    assert!(block_on(files.read(false)).is_err());
}

#[test]
fn files_from_released_versions_stay_readable() {
    let (disk, files) = files();
    let joined =
        r#"{"cluster": 7, "authority_pem": "pem", "pods": "10.244.3.0/24", "voters": [[9]]}"#;
    let members = r#"{"5": {"key": [9], "votes": true}}"#;
    let membership = format!(
        r#"{{"member": 5, "list": {{"at": {{"term": 1, "index": 2}}, "members": {members}}}}}"#
    );
    for (name, text) in
        [(JOINED, joined.to_owned()), (SEAT, membership), (CLUSTER, "7\n".to_owned())]
    {
        let file = block_on(disk.create(name)).expect("a file");
        block_on(file.write(0, text.into())).expect("written");
    }
    let joined = block_on(files.read_joined()).expect("read").expect("joined");
    assert_eq!((joined.cluster, joined.voters), (ClusterId(7), vec![vec![9]]));
    let membership = block_on(files.read_membership()).expect("read");
    assert_eq!(
        (membership.member, membership.list.at),
        (Some(5), LogPosition { term: 1, index: 2 })
    );
    assert_eq!(membership.list.voters(), [[9]]);
    assert_eq!(block_on(files.read_cluster()).expect("read"), Some(ClusterId(7)));
}

#[test]
fn membership_files_format_matches_its_fixtures() {
    podium_formats::Format::new("membership-files", 1)
        .bytes("accepted-prefix", [VERSION])
        .postcard::<MemberSet>("accepted")
        .json::<JoinResponse>("joined")
        .json::<MembershipState>("seat")
        .check();
}
