//! `blixard doctor`.

mod self_test;

use blixard_api::operations::{Diagnosis, Severity};
use blixard_api::requirements::{Requirement, Side};
use hyper::Method;
use serde_json::json;

use crate::kind::text;
use crate::output::Table;
use crate::{Context, Ended, Failure};

pub(crate) async fn run(context: &Context, self_test: bool) -> Ended {
    if self_test {
        return Box::pin(self_test::run(context)).await;
    }
    let mut all: Vec<Diagnosis> = crate::wait::with_progress(
        "checking",
        context.node.ask(Method::GET, "/v1/doctor", None),
    )
    .await?;
    for feature in Requirement::all()
        .into_iter()
        .filter(|it| it.side == Side::Client)
    {
        all.extend(feature.advice().map(|advice| Diagnosis {
            node: "client".to_owned(),
            check: feature.name,
            result: Severity::Warning,
            advice: Some(advice),
        }));
    }
    let mut table = Table::new(&["NODE", "CHECK", "RESULT", "ADVICE"]);
    for it in &all {
        table.row([
            it.node.clone(),
            it.check.clone(),
            text(&json!(it.result)),
            it.advice.clone().unwrap_or_default(),
        ]);
    }
    context.print_table(&all, &table)?;
    match all
        .iter()
        .filter(|it| it.result == Severity::Failed)
        .count()
    {
        0 => Ok(()),
        count => Err(Failure::refused(format!(
            "{count} of {} checks failed",
            all.len()
        ))),
    }
}
