//! Remedies for backups and restores.

mod damage;
mod hold;
mod keys;
mod plan;
mod restores;
mod retention;
mod site;

mod long {
    mod native {
        use super::super::site::Site;
        use super::super::{damage, hold, keys, plan, restores, retention};

        #[test]
        fn first_key_is_set_as_advised() -> anyhow::Result<()> {
            let site = &mut Site::boot_without_key("advice-bk-keys", 1)?;
            keys::create_missing_key_file(site)?;
            site.replace_disks()?;
            keys::set_key_for_kit(site)?;
            site.replace_disks()?;
            keys::set_key_for_failed_plan(site)?;
            site.replace_disks()?;
            keys::set_key_from_schema(site)
        }

        #[test]
        fn failed_tasks_of_the_plan_are_repeated_or_cancelled() -> anyhow::Result<()> {
            let site = &mut Site::boot("advice-bk-plan", 2)?;
            plan::save_without_plan(site)?;
            site.create_plan(1)?;
            plan::repeat_failed_backup(site)?;
            plan::repeat_failed_prune(site)?;
            plan::cancel_from_diagnosis(site)?;
            plan::cancel_from_warning(site)?;
            plan::supply_returned_worker(site)
        }

        #[test]
        fn unwanted_backups_are_unpinned_pruned_and_deleted() -> anyhow::Result<()> {
            let site = &mut Site::boot("advice-bk-keep", 1)?;
            site.create_plan(1)?;
            retention::unpin_to_expire(site)?;
            retention::unpin_to_delete(site)?;
            retention::replace_deleted_latest(site)?;
            retention::prune_automatic(site)
        }

        #[test]
        fn backups_of_an_earlier_cluster_are_deleted() -> anyhow::Result<()> {
            retention::delete_foreign(&mut Site::boot("advice-bk-foreign", 1)?)
        }

        #[test]
        fn damaged_backups_are_replaced_and_discarded() -> anyhow::Result<()> {
            let site = &mut Site::boot("advice-bk-damage", 1)?;
            site.create_plan(14)?;
            damage::replace_after_check(site)?;
            damage::discard_older(site)?;
            damage::replace_after_prune(site)?;
            damage::discard_older(site)?;
            damage::discard_unreadable(site)
        }

        #[test]
        fn backup_that_fails_its_rehearsal_is_replaced() -> anyhow::Result<()> {
            damage::replace_after_rehearsal(&mut Site::boot("advice-bk-verify", 1)?)
        }

        #[test]
        fn damaged_backup_in_a_full_bucket_is_replaced() -> anyhow::Result<()> {
            damage::make_room(&mut Site::boot("advice-bk-full", 1)?)
        }

        #[test]
        fn each_advice_to_take_over_ends_the_hold() -> anyhow::Result<()> {
            hold::take_over(&mut Site::boot("advice-bk-hold", 1)?)
        }

        #[test]
        fn paused_restore_is_resumed_and_gets_a_new_key() -> anyhow::Result<()> {
            let site = &mut Site::boot("advice-bk-pause", 1)?;
            let summary = restores::resume_from_summary(site)?;
            keys::replace_restored_key(site, &summary)?;
            restores::resume_from_admission(site)
        }

        #[test]
        fn volume_of_a_stranded_pod_is_moved() -> anyhow::Result<()> {
            restores::move_stranded_volume(&mut Site::boot("advice-bk-move", 2)?)
        }

        #[test]
        fn purge_makes_space_for_a_restore() -> anyhow::Result<()> {
            restores::purge_for_space(&mut Site::boot("advice-bk-space", 1)?)
        }

        #[test]
        fn lost_volume_is_replaced_from_a_backup() -> anyhow::Result<()> {
            restores::replace_lost_volume(&mut Site::boot("advice-bk-lost", 1)?)
        }
    }
}
