//! Links the agent statically, so that it runs in any guest.
//!
//! Cargo cannot set `crt-static` for one package. Instead, the linker first finds scripts that stand in for the shared
//! C libraries and name their static archives.

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-link-arg-bins=-Wl,--strip-all");
    let features = env::var("CARGO_CFG_TARGET_FEATURE").unwrap_or_default();
    if env::var("CARGO_CFG_TARGET_ENV")? != "gnu" || features.contains("crt-static") {
        return Ok(());
    }
    let linker = env::var("RUSTC_LINKER").unwrap_or_else(|_| "cc".to_owned());
    if !Command::new(linker)
        .arg("-print-file-name=libc.a")
        .output()?
        .stdout
        .starts_with(b"/")
    {
        println!(
            "cargo:warning=the static C library is missing, so blixard-guest will not run in most guests; install glibc-static"
        );
        return Ok(());
    }
    let directory = env::var("OUT_DIR")?;
    for library in ["c", "dl", "gcc_s", "m", "pthread", "rt", "util"] {
        let script = Path::new(&directory).join(format!("lib{library}.so"));
        fs::write(
            script,
            "GROUP(-l:libgcc_eh.a -l:libgcc.a -l:libm.a -l:libc.a)",
        )?;
    }
    println!("cargo:rustc-link-arg-bins=-L{directory}");
    println!("cargo:rustc-link-arg-bins=-static-pie");
    Ok(())
}
