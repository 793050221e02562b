//! Tests of members whose log ends before the entry that added the current leader.

use super::*;

/// The size of the write that an interrupted copy of the log ends in. It is larger than all entries before it.
const LARGE_WRITE_BYTES: usize = 500_000;

impl TestCluster {
    /// Lists a worker as a learner, and waits until it asks for its restart.
    fn add_learner(&self, at: usize, id: MemberId) {
        let public_key = self.node(at).cluster.identity.key.public().to_vec();
        self.change(|_| MemberChange::AddLearner(Member { id, public_key: public_key.clone() }));
        self.catch_up(at);
    }

    fn catch_up(&self, at: usize) {
        let lists = self.node(self.leader()).cluster.bootstrap.members();
        let cluster = &self.node(at).cluster;
        let membership = Arc::clone(&cluster.membership);
        let reason = self.run_on(at, async move { membership.wait_for_promotion(lists).await });
        assert_eq!(reason, "this machine now has a replica of the store");
        let store = cluster.bootstrap.learner.get().expect("a store");
        assert_eq!(store.status().role, Role::Stopped, "the log is flushed before the restart");
    }

    fn restart(&mut self, at: usize) {
        self.off(at);
        self.on(&[at], &all_good());
    }

    /// Makes a worker a voter, and then the leader.
    fn add_leader(&mut self, at: usize, id: MemberId) {
        self.add_learner(at, id);
        self.restart(at);
        self.change(|roll| {
            let voters = roll.membership.voters.iter().flatten().copied();
            MemberChange::SetVoters(voters.chain([id]).collect())
        });
        self.transfer_leadership(at, id);
    }

    /// Requests one transfer per term. The target holds each request until it has the leader's whole log, so more
    /// requests would fill its connection and keep that log from arriving.
    fn transfer_leadership(&self, at: usize, id: MemberId) {
        let begun = Instant::now();
        loop {
            let leader = self.leader();
            if leader == at {
                return;
            }
            assert!(begun.elapsed() < DEADLINE, "n{} does not lead: {}", at + 1, self.describe());
            let store = Arc::clone(&self.node(leader).cluster.store);
            let before = store.standing();
            if !before.leads {
                continue;
            }
            self.run_on(leader, async move {
                store.transfer_leadership(id).await.expect("the store runs");
                // If the transfer fails, the leader steps down after an election timeout.
                store.standing_other_than(before).await;
            });
        }
    }

    fn write_large_object(&self, at: usize) {
        let pipeline = &self.node(at).pipeline;
        let target = pipeline.collection(&resources::CONFIG_MAPS, "default").expect("served");
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "large"}, "data": {"text": "x".repeat(LARGE_WRITE_BYTES)}});
        let (admin, options) = (User::admin(), WriteOptions::default());
        let created = pipeline.create(&admin, &target, object.into(), &options);
        self.runtime(at).block_on(created).expect("created");
    }

    /// Leaves a stopped machine with the log up to the large write, as if nothing later had reached its disk.
    fn cut_log(&self, at: usize) {
        let files = std::fs::read_dir(self.disks[at].path().join("raft")).expect("a store");
        let segments: Vec<_> = files
            .map(|file| file.expect("an entry"))
            .filter(|file| file.file_name().to_string_lossy().starts_with("log-"))
            .collect();
        let [segment] = &segments[..] else { panic!("not one segment: {segments:?}") };
        let mut bytes = std::fs::read(segment.path()).expect("a segment");
        bytes[LARGE_WRITE_BYTES..].fill(0);
        std::fs::write(segment.path(), bytes).expect("written");
    }
}

#[test]
fn learner_with_only_the_start_of_the_log_resumes_as_a_worker() {
    let mut cluster = TestCluster::new(3, 7);
    cluster.expect = 1;
    cluster.on(&[0], &all_good());
    cluster.create_bootstrap_objects();
    cluster.write_large_object(0);
    cluster.on(&[1, 2], &all_good());
    cluster.add_leader(1, MemberId(77));
    cluster.add_learner(2, MemberId(78));
    cluster.off(2);
    cluster.cut_log(2);

    cluster.on(&[2], &all_good());
    let learner = &cluster.node(2).cluster;
    assert_eq!(learner.store.applied_membership().1.members.len(), 1, "its log has only n1");
    assert!(learner.joined.is_some(), "it is a worker");
    cluster.catch_up(2);
    cluster.restart(2);
    assert!(cluster.node(2).cluster.joined.is_none(), "it is a member");
    cluster.write_and_read(2, "as-a-member");
}

#[test]
fn returning_voter_accepts_a_leader_that_was_promoted_in_its_absence() {
    let mut cluster = TestCluster::new(4, 8);
    cluster.on(&[0, 1, 2], &all_good());
    cluster.create_bootstrap_objects();
    cluster.write_and_read(2, "before");
    cluster.on(&[3], &all_good());
    cluster.off(2);
    cluster.add_leader(3, MemberId(77));

    cluster.on(&[2], &all_good());
    let polled = cluster.node(0).cluster.bootstrap.members().borrow().clone();
    cluster.node(2).cluster.bootstrap.record_member_list(&polled);
    cluster.write_and_read(2, "after-its-return");
}
