//! Evaluates every query and every variable of the dashboards.

use anyhow::Result;

use super::panel::{ALL, Dashboard, Query};
use super::prometheus::{Prometheus, Span};

/// The value that replaces `$__rate_interval` in queries. Grafana would use 4 scrape intervals, which is 4 s in this
/// check. This value is longer, because scrapes can be late on a busy machine.
const RATE_INTERVAL: &str = "10s";

/// Fails if a query returns no number, and prints each such query.
pub(super) fn panels(prometheus: &Prometheus, dashboards: &[Dashboard], span: Span) -> Result<u8> {
    let mut code = 0;
    for dashboard in dashboards {
        let mut queries = 0;
        for panel in dashboard.panels() {
            for query in &panel.queries {
                queries += 1;
                if !has_data(&evaluate(prometheus, dashboard, query, span)?) {
                    let (panel, legend, expr) = (&panel.title, &query.legend, &query.expr);
                    println!("EMPTY: {} / {panel} / {legend}: {expr}", dashboard.title);
                    code = 1;
                }
            }
        }
        println!("{}: {} panels, {queries} queries", dashboard.title, dashboard.panels().count());
    }
    Ok(code)
}

/// Substitutes the dashboard variables as Grafana does when all values are selected, and runs the query.
fn evaluate(prometheus: &Prometheus, dashboard: &Dashboard, query: &Query, span: Span) -> Result<Vec<f64>> {
    let expr = query.expr.replace("$__rate_interval", RATE_INTERVAL).replace("$__range", &span.length());
    let expr = dashboard.variables().fold(expr, |expr, (name, _)| expr.replace(&format!("${name}"), ALL));
    if query.instant { prometheus.at_the_end(&expr, span) } else { prometheus.over(&expr, span) }
}

fn has_data(values: &[f64]) -> bool {
    values.iter().any(|value| value.is_finite())
}

/// Fails if a variable offers no value.
pub(super) fn variables(prometheus: &Prometheus, dashboards: &[Dashboard]) -> Result<u8> {
    let mut code = 0;
    for dashboard in dashboards {
        for (name, series) in dashboard.variables() {
            let values = prometheus.values(name, &series.replace("$cluster", ALL))?;
            println!("{}: values of {name}: {values:?}", dashboard.title);
            if values.is_empty() {
                code = 1;
            }
        }
    }
    Ok(code)
}

/// Fails if Prometheus renamed a label. Prometheus renames a metric's label if the scrape target has a label with the
/// same name.
pub(super) fn labels(prometheus: &Prometheus) -> Result<u8> {
    let renamed = prometheus.renamed_labels()?;
    for label in &renamed {
        println!("{label}: both a metric and its scrape target set this label");
    }
    Ok(u8::from(!renamed.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::has_data;

    #[test]
    fn only_a_finite_number_is_data() {
        assert!(has_data(&[f64::NAN, 0.0]));
        for empty in [&[][..], &[f64::NAN], &[f64::INFINITY]] {
            assert!(!has_data(empty));
        }
    }
}
