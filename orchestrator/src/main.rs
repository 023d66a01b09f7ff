//! `blixardd`: a node of a cluster.

fn main() -> std::process::ExitCode {
    orchestrator::main()
}
