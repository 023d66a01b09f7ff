//! Live forks whose requests are repeated or given up.

use super::freeing_space::requests;
use super::*;

fn request(name: &str) -> MakeForkDocument {
    MakeForkDocument {
        name: name.to_owned(),
        wait: Some(ForkWait::Local),
        request_id: Some("once".to_owned()),
        ..MakeForkDocument::default()
    }
}

#[test]
fn a_retry_finds_its_fork_after_the_parent_has_moved() {
    simulate(1, |sim| async move {
        let (a, b) = (start(&sim, "a").await, start(&sim, "b").await);
        write(&a.connect("vm").await.unwrap(), 0, 1).await;
        assert!(!a.try_fork("vm", request("fork")).await.unwrap().published);
        published(&a, "fork").await;
        a.try_delete("fork", false).await.unwrap();
        a.try_delete("vm", false).await.unwrap();
        let parent = b.connect("vm").await.unwrap();
        write(&parent, 0, 2).await;
        assert!(b.try_fork("vm", request("fork")).await.unwrap().published);
        assert_eq!(stamp(&b.connect("fork").await.unwrap(), 0).await, 1);

        sim.sleep(Duration::from_secs(15 * 60)).await;
        sim.set_store_outage(None, true);
        assert!(!b.try_fork("vm", request("later")).await.unwrap().published);
    });
}

#[test]
fn a_fork_that_is_abandoned_at_any_step_leaves_no_root() {
    let mut abandoned = 0;
    for step in 0..40 {
        abandoned += simulate(step, |sim| async move {
            let node = start(&sim, "a").await;
            let parent = node.connect("vm").await.unwrap();
            write(&parent, 0, 1).await;
            node.fork_live("vm", "fork").await;
            let end = requests(&sim) + step / 5;
            sim.until(|| requests(&sim) >= end).await;
            node.try_delete("fork", true).await.unwrap();
            sim.sleep(Duration::from_secs(120)).await;
            let found = start(&sim, "b").await.get("fork").await;
            // It may have been published first, and is then detached like any volume.
            assert_eq!(found.owner, "nobody", "after step {step}");
            write(&parent, 0, 2).await;
            node.drain("vm").await;
            assert_eq!(node.snapshots("vm").await, [""; 0]);
            u32::from(found.role == "deleted")
        });
    }
    assert!(abandoned > 10, "{abandoned}");
}

#[test]
fn a_lost_fork_frees_its_name_when_it_is_discarded() {
    simulate(1, |sim| async move {
        let host = sim.host("a");
        let (a, b) = (
            start_with(&sim, host, config(None)).await,
            start(&sim, "b").await,
        );
        write(&a.connect("vm").await.unwrap(), 0, 1).await;
        sim.set_store_outage(Some(host), true);
        a.fork_live("vm", "fork").await;
        write(&a.connect("fork").await.unwrap(), 0, 2).await;
        b.force("vm").await;
        sim.set_store_outage(Some(host), false);
        sim.sleep(Duration::from_secs(120)).await;
        a.try_delete("fork", true).await.unwrap();
        let absent = a.ask("fork", Request::Get).await.unwrap_err();
        assert_eq!(absent.kind, ControlErrorKind::NotFound);
        assert_eq!(stamp(&a.connect("fork").await.unwrap(), 0).await, 0);
    });
}
