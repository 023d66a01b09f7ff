//! A volume that is cached whole never waits for the store.

use glidefs::control::{ControlErrorKind, PutDocument};

use super::*;

async fn create(node: &Node, name: &str, mib: u32) -> Result<ExportDocument, ControlError> {
    let wanted = PutDocument {
        size_gb: Some(f64::from(mib) / 1024.0),
        limits: None,
    };
    node.ask(name, |name, reply| Request::Put(name, wanted, reply))
        .await
}

async fn set_whole(node: &Node, name: &str, whole: bool) -> Result<(), ControlErrorKind> {
    let setting = serde_json::from_value(serde_json::json!({ "whole": whole })).unwrap();
    let request =
        |name, reply| Request::Placement(PlacementRequest::SetCache(name, setting, reply));
    node.ask(name, request)
        .await
        .map(drop)
        .map_err(|it| it.kind)
}

#[test]
fn unread_data_outlasts_a_neighbour_on_every_node() {
    simulate(1, |sim| async move {
        let (a, b) = (start(&sim, "a", 80).await, start(&sim, "b", 80).await);
        create(&a, "db", 24).await.unwrap();
        set_whole(&a, "db", true).await.unwrap();
        let device = a.fill("db", 24).await;
        let neighbour = a.fill("neighbour", 128).await;
        assert_eq!(
            a.misses("db", scan(&device, 0..24)).await,
            0,
            "written here"
        );
        drop((device, neighbour));
        a.detach("db").await;
        a.detach("neighbour").await;

        let (device, neighbour) = (b.connect("db").await, b.connect("neighbour").await);
        seconds(&sim, 30).await;
        for mib in 0..128 {
            for _ in 0..3 {
                scan(&neighbour, mib..mib + 1).await;
            }
            seconds(&sim, 30).await;
        }
        sim.set_store_outage(None, true);
        assert_eq!(
            b.misses("db", scan(&device, 0..24)).await,
            0,
            "an hour after a move"
        );
    });
}

#[test]
fn pages_that_were_written_in_part_are_cached() {
    simulate(3, |sim| async move {
        let (a, b) = (start(&sim, "a", 64).await, start(&sim, "b", 64).await);
        create(&a, "db", 8).await.unwrap();
        drop(a.fill("db", 8).await);
        a.detach("db").await;
        let device = b.connect("db").await;
        for first in [0, 1] {
            for page in (0..40).map(|it| first + it * 50) {
                let sector = data(page..page + 1, 1).slice(..512);
                device.write(page * PAGE, sector, Fua::No).await.unwrap();
            }
            b.drain("db").await;
            set_whole(&b, "db", true).await.unwrap();
            seconds(&sim, 10).await;
            assert_eq!(b.misses("db", scan(&device, 0..8)).await, 0, "{first}");
        }
    });
}

#[test]
fn it_is_refused_where_the_cache_cannot_hold_it() {
    simulate(2, |sim| async move {
        let (large, small) = (start(&sim, "a", 80).await, start(&sim, "b", 64).await);
        for name in ["db", "other"] {
            create(&large, name, 24).await.unwrap();
        }
        set_whole(&large, "db", true).await.unwrap();
        assert_eq!(
            set_whole(&large, "other", true).await,
            Err(ControlErrorKind::Conflict)
        );
        assert!(!large.cached("other").await.whole);
        for refused in [
            create(&large, "db", 26).await.map(drop),
            small.prepare("db").await,
        ] {
            let error = refused.unwrap_err();
            assert!(error.message.contains("cannot be cached whole"), "{error}");
        }

        // A failover must not depend on the cache's size.
        small.promote("db", 1).await;
        let _device = small.connect("db").await;
        seconds(&sim, 5).await;
        let note = small.cached("db").await.prefetch.unwrap().note;
        assert!(note.unwrap().contains("cannot be cached whole"));
        seconds(&sim, 60).await;
        set_whole(&large, "other", true).await.unwrap();
        set_whole(&small, "db", false).await.unwrap();
        assert!(!large.cached("db").await.whole);
    });
}
