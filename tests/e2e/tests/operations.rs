//! Routine operations and operator mistakes, against the real GlideFS server.
#![expect(clippy::disallowed_methods, reason = "real files and real time")]

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Result, ensure};
use test_harness::handover::Pair;
use test_harness::s3::{ACCESS_KEY, SECRET_KEY, keys};
use test_harness::server::{self, wait_until};
use test_harness::site::{Site, text};
use test_harness::tool;

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn promote_succeeds_right_after_drain_and_disconnect() -> Result<()> {
    let mut pair = Pair::new()?;
    for stamp in 1..=3 {
        pair.write(stamp)?;
        pair.hand_over()?;
        assert_eq!(pair.read()?, stamp);
    }
    Ok(())
}

#[test_attributes::tier(standard)]
#[test_attributes::requires("qemu-io")]
#[test]
fn a_stale_guest_is_refused_after_a_restart_and_a_current_one_is_not() -> Result<()> {
    let mut site = Site::new()?;
    let mut guests = Vec::new();
    for name in ["moved", "stayed"] {
        let (mut command, uri) = (Command::new("qemu-io"), site.server.unix_uri(name));
        command
            .args(["-f", "raw", &uri])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut guest = command.spawn()?;
        let mut input = guest.stdin.take().unwrap();
        writeln!(input, "write -P 1 0 4k")?;
        guests.push((guest, input, uri));
    }
    let saved =
        || std::fs::read_to_string(site.settings.cache_dir.join("writers")).unwrap_or_default();
    ensure!(
        wait_until(TIMEOUT, || saved().matches("pid").count() == 2),
        "{}",
        saved()
    );
    site.server.drain("moved")?;
    site.server.kill()?;

    let (directory, mut settings) = (tempfile::tempdir()?, site.settings.clone());
    settings.cache_dir = directory.path().join("cache");
    let other = server::Server::start(directory.path(), &settings)?;
    other.promote_by_force("moved")?;
    other.connect("moved")?.write(0, &[2; 4096])?;
    other.give_up("moved")?;

    site.restart()?;
    for ((guest, mut input, uri), expected) in guests
        .into_iter()
        .zip(["was written by another client", "read 4096/4096"])
    {
        writeln!(
            input,
            "close\nopen -o driver=raw {uri}\nread -P 1 0 4k\nquit"
        )?;
        drop(input);
        let output = guest.wait_with_output()?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        ensure!(printed.contains(expected), "{printed}");
    }
    Ok(())
}

#[test]
fn a_stop_releases_the_pins_of_its_readers() -> Result<()> {
    let mut site = Site::on_files()?;
    site.server.connect("vm")?.write(0, &[7; 4096])?;
    site.server.ask_for_success(
        "POST",
        "/api/exports/vm/snapshots",
        Some(&serde_json::json!({"name": "nightly"})),
    )?;
    let _reader = site.server.connect("vm@nightly")?;
    let directory = site.folder.path().to_owned();
    let pins = || {
        anyhow::Ok(
            tool::output(
                "find",
                &[text(&directory), "-type", "f", "-path", "*/vm/pins/*"],
            )?
            .stdout
            .len(),
        )
    };
    ensure!(pins()? > 0);
    site.server.terminate()?;
    assert_eq!(pins()?, 0);
    Ok(())
}

/// Renames the directory first, because the running server could create a file in it during the deletion.
fn delete_cache(site: &Site) -> std::io::Result<()> {
    let renamed = site.path("deleted-cache");
    std::fs::rename(&site.settings.cache_dir, &renamed)?;
    std::fs::remove_dir_all(renamed)
}

#[test]
fn a_deleted_cache_fails_the_health_check_and_is_drained() -> Result<()> {
    let mut site = Site::with(|it| it.sync_delay_ms = 3_600_000)?;
    let mut client = site.server.connect("vm")?;
    client.write(0, &[7; 4096])?;
    delete_cache(&site)?;
    let is_drained = wait_until(TIMEOUT, || {
        let export = site.server.export("vm");
        export.is_ok_and(|it| it["dirty_bytes"] == 0)
    });
    ensure!(is_drained, "{}", site.server.log_tail());
    let health = site.server.ask("GET", "/healthz", None)?;
    ensure!(
        health.status == 503 && health.body.contains("deleted"),
        "{health:?}"
    );
    assert_eq!(site.server.ask("POST", "/api/upgrade", None)?.status, 409);
    site.server.kill()?;
    site.move_on()?;
    assert_eq!(site.server.connect("vm")?.read(0, 4096)?, [7; 4096]);
    Ok(())
}

/// The server already accepts writes while a declared export waits for the store.
#[test]
fn a_cache_that_is_deleted_during_startup_is_drained() -> Result<()> {
    let mut site = Site::with(|it| (it.sync_delay_ms, it.shards) = (3_600_000, 2))?;
    site.server.connect("vm")?.write(0, &[1; 4096])?;
    site.server.kill()?;
    site.s3.faults.outage.store(true, Ordering::SeqCst);
    let mut settings = site.settings.clone();
    settings.declared_export = Some("declared".to_owned());
    site.server = server::Server::spawn(&site.path("restarted"), &settings)?;
    ensure!(
        wait_until(TIMEOUT, || site.server.export("vm").is_ok()),
        "{}",
        site.server.log_tail()
    );

    let mut client = site.server.connect("vm")?;
    client.write(0, &[7; 4096])?;
    delete_cache(&site)?;
    site.s3.faults.outage.store(false, Ordering::SeqCst);
    let is_drained = wait_until(TIMEOUT, || {
        let (health, export) = (
            site.server.ask("GET", "/healthz", None),
            site.server.export("vm"),
        );
        health.is_ok_and(|it| it.status == 503 && it.body.contains("deleted"))
            && export.is_ok_and(|it| it["dirty_bytes"] == 0)
    });
    ensure!(is_drained, "{}", site.server.log_tail());
    site.server.kill()?;
    site.move_on()?;
    assert_eq!(site.server.connect("vm")?.read(0, 4096)?, [7; 4096]);
    Ok(())
}

#[test]
fn key_files_are_trimmed_and_a_bad_renewal_keeps_the_last_key() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let write = |name, text: &str| std::fs::write(dir.path().join(name), text);
    write(keys::ID_FILE, &format!("\u{feff}{ACCESS_KEY}\r\n\r\n"))?;
    write(keys::SECRET_FILE, &format!("{SECRET_KEY} \n"))?;
    write(keys::TOKEN_FILE, "token\n\n")?;
    let site = Site::prepared(|s3, settings| {
        s3.keys
            .send_modify(|it| it.token = Some("token".to_owned()));
        settings.keys_dir = Some(dir.path().to_owned());
        Ok(())
    })?;
    let mut client = site.server.connect("vm")?;
    write(keys::ID_FILE, "two\nlines\n")?;
    let is_noticed = wait_until(TIMEOUT, || {
        client.write(0, &[7; 4096]).expect("written");
        site.server.drain("vm").expect("the last good key works");
        site.server.log().contains("line break")
    });
    ensure!(is_noticed, "{}", site.server.log_tail());
    Ok(())
}

#[test]
fn a_tilde_is_expanded_unless_that_hides_an_existing_cache() -> Result<()> {
    let home = tempfile::tempdir()?;
    let (home, glidefs) = (home.path(), server::binary()?);
    let config = format!(
        "cache.dir = '~/cache'\ncache.disk_size_gb = 0.5\nstorage.url = 'file://~/store'\n\
         servers.nbd.unix_socket = '~/nbd.sock'\nservers.api.address = '{}'\n",
        server::free_address()?
    );
    std::fs::write(home.join("glidefs.toml"), config)?;
    let variable = format!("HOME={}", home.display());
    let check = || {
        tool::output(
            "env",
            &["-C", text(home), &variable, text(&glidefs), "check"],
        )
    };
    let checked = check()?;
    ensure!(
        String::from_utf8_lossy(&checked.stdout).contains(text(&home.join("cache"))),
        "{checked:?}"
    );
    ensure!(!home.join("~").exists());

    std::fs::create_dir_all(home.join("~/cache"))?;
    std::fs::write(home.join("~/cache/log"), "")?;
    let refused = check()?;
    assert_eq!(refused.status.code(), Some(2));
    ensure!(
        String::from_utf8_lossy(&refused.stderr).contains("unpublished writes"),
        "{refused:?}"
    );
    Ok(())
}

/// The probe needs more requests than fit between two faults, so it must retry single steps.
#[test]
fn a_server_starts_on_a_flaky_store() -> Result<()> {
    let site = Site::prepared(|s3, _| {
        s3.faults.before_every.store(7, Ordering::SeqCst);
        s3.faults.after_every.store(11, Ordering::SeqCst);
        Ok(())
    })?;
    ensure!(
        wait_until(TIMEOUT, || site.server.connect("vm").is_ok()),
        "{}",
        site.server.log_tail()
    );
    site.server.connect("vm")?.write(0, &[7; 4096])?;
    assert_eq!(site.server.drain("vm")?["dirty_bytes"], 0);
    Ok(())
}
