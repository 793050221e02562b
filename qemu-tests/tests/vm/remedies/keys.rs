//! Remedies about keys, tokens and expelled machines.

mod admin_key;
mod expelled_machine;
mod expiring_ca;
mod expulsion_quorum;
mod kubeconfig;
mod restore;
mod workstation;

mod long {
    mod native {
        use super::super::{admin_key, expelled_machine, expulsion_quorum, kubeconfig, restore};

        #[test]
        fn kubeconfigs_follow_a_ca_rotation() -> anyhow::Result<()> {
            kubeconfig::follow_ca_rotations()
        }

        #[test]
        fn leaked_credentials_are_revoked() -> anyhow::Result<()> {
            admin_key::revoke_leaked_credentials()
        }

        #[test]
        fn machine_that_missed_a_rotation_accepts_the_previous_admin_key() -> anyhow::Result<()> {
            admin_key::reach_machine_that_missed_rotation()
        }

        #[test]
        fn expiring_ca_is_rotated() -> anyhow::Result<()> {
            super::super::expiring_ca::rotate()
        }

        #[test]
        fn restored_keys_are_replaced() -> anyhow::Result<()> {
            restore::replace_restored_keys()
        }

        #[test]
        fn restore_succeeds_after_the_revoked_admin_key_is_rotated() -> anyhow::Result<()> {
            restore::rotate_revoked_admin_key()
        }

        #[test]
        fn kubeconfig_that_missed_a_restore_gets_the_restored_ca() -> anyhow::Result<()> {
            restore::update_locked_kubeconfig()
        }

        #[test]
        fn keys_of_an_expelled_worker_are_replaced() -> anyhow::Result<()> {
            expelled_machine::replace_keys_of_worker()
        }

        #[test]
        fn expelled_worker_is_installed_again_with_a_new_token() -> anyhow::Result<()> {
            expelled_machine::reinstall_worker()
        }

        #[test]
        fn cluster_admin_without_the_admin_key_expels_a_learner() -> anyhow::Result<()> {
            expelled_machine::expel_learner_without_admin_key()
        }

        #[test]
        fn expulsion_succeeds_after_the_failed_voter_is_replaced() -> anyhow::Result<()> {
            expulsion_quorum::replace_failed_voter()
        }

        #[test]
        fn expulsion_succeeds_after_quorum_recovery() -> anyhow::Result<()> {
            expulsion_quorum::recover_without_both_voters()
        }

        #[test]
        fn repeated_expulsion_waits_until_the_voter_has_left() -> anyhow::Result<()> {
            expulsion_quorum::wait_for_removal()
        }
    }
}
