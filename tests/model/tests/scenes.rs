//! Checks that every mistake is found, and explores the fast scenes exhaustively. `cargo model` runs all scenes.

use clap::ValueEnum;
use glidefs_model::check::{Bounds, Scene, explore};
use glidefs_model::{
    groups, inline, joins, journal, lax_store, live_forks, owners, space, store_journal,
};

const BOUNDS: Bounds = Bounds {
    threads: 2,
    states_max: 20_000_000,
};
/// Scenes that only `cargo model` runs.
const SLOW: [&str; 0] = [];

fn holds<S: Scene>() {
    for scene in S::all() {
        if SLOW.contains(&scene.name()) {
            continue;
        }
        let seen = explore(scene, &BOUNDS);
        assert!(seen.is_clean(), "{seen:#?}");
    }
}

fn finds_every_mistake<S: Scene>() {
    let scenes = S::all();
    for mistake in S::Mistake::value_variants() {
        let finders = scenes.iter().filter(|it| it.finds().contains(mistake));
        let found = finders.map(|scene| {
            let broken = scene.clone().with(*mistake);
            assert!(explore(broken, &BOUNDS).found().is_some(), "{mistake:?}");
        });
        assert_ne!(found.count(), 0, "no scene looks for {mistake:?}");
    }
}

#[test_attributes::tier(full, simulation)]
#[test]
fn an_owner_is_never_in_doubt() {
    holds::<owners::Scene>();
}

#[test_attributes::tier(full, simulation)]
#[test]
fn what_is_named_is_never_deleted() {
    holds::<space::Scene>();
}

#[test_attributes::tier(full, simulation)]
#[test]
fn a_group_is_seen_as_it_was_at_one_moment() {
    holds::<groups::Scene>();
}

#[test_attributes::tier(full, simulation)]
#[test]
fn one_root_says_what_a_volume_is() {
    holds::<joins::Scene>();
}

#[test]
fn every_mistake_about_owners_is_found() {
    finds_every_mistake::<owners::Scene>();
}

#[test]
fn every_mistake_about_space_is_found() {
    finds_every_mistake::<space::Scene>();
}

#[test]
fn every_mistake_about_groups_is_found() {
    finds_every_mistake::<groups::Scene>();
}

#[test]
fn every_mistake_about_joins_is_found() {
    finds_every_mistake::<joins::Scene>();
}

#[test]
fn a_journaled_flush_survives_and_every_mistake_is_found() {
    holds::<journal::Scene>();
    finds_every_mistake::<journal::Scene>();
    holds::<store_journal::Scene>();
    finds_every_mistake::<store_journal::Scene>();
}

#[test]
fn inline_segments_are_never_lost_and_every_mistake_is_found() {
    holds::<inline::Scene>();
    finds_every_mistake::<inline::Scene>();
}

#[test]
fn a_store_that_recreates_keys_is_safe_only_if_groups_are_kept() {
    holds::<lax_store::Scene>();
    finds_every_mistake::<lax_store::Scene>();
}

#[test]
fn a_live_fork_keeps_its_cut_and_every_mistake_is_found() {
    holds::<live_forks::Scene>();
    finds_every_mistake::<live_forks::Scene>();
}
