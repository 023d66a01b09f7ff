//! The S3 endpoint of the tests as a process: `s3server FOLDER [PORT]`.
//!
//! Prints one line of JSON once it serves: endpoint, bucket and keys.

use std::io::Write;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::Result;
use clap::Parser;
use rustix::process::{Resource, getrlimit, setrlimit};
use test_harness::s3::{self, profile::Profile};

/// Serves a folder as an S3 bucket.
#[derive(Debug, Parser)]
struct Arguments {
    folder: PathBuf,
    /// 0: any free port.
    #[arg(default_value_t = 0)]
    port: u16,
    /// The address to listen on.
    #[arg(long, default_value = "127.0.0.1")]
    bind: Ipv4Addr,
    /// The latency of requests.
    #[arg(long, env = "STORE_PROFILE", default_value = "cloud")]
    profile: Profile,
    /// A limit or fault, such as requests_per_second=500 or one_write_per_second=1.
    #[arg(long, value_name = "NAME=NUMBER")]
    set: Vec<String>,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    // Each request in flight holds a socket and a file.
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files)?;
    let address = (arguments.bind, arguments.port).into();
    let server = s3::S3Server::start_at(&arguments.folder, address, arguments.profile)?;
    for option in &arguments.set {
        server.faults.set(option)?;
    }
    let line = serde_json::json!({
        "endpoint": server.url(),
        "bucket": s3::BUCKET,
        "region": s3::REGION,
        "access_key_id": s3::ACCESS_KEY,
        "secret_access_key": s3::SECRET_KEY,
    });
    println!("{line}");
    std::io::stdout().flush()?;
    server.join();
    Ok(())
}
