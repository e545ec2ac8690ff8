//! Draws a histogram as SVG.

use maud::{Html, html};

use super::figure::Figure;
use super::samples::Bar;
use crate::cli::output::time;

/// Size in SVG units. The picture scales to the available width.
const WIDTH: u32 = 360;
const HEIGHT: u32 = 90;
/// Height of the time labels below the bars.
const LABELS: u32 = 18;
/// Maximum width of a bar.
const BAR_MAX: u32 = 30;
/// Minimum height of a non-empty bar, so that a single sample is visible.
const BAR_HEIGHT_MIN: u32 = 2;

/// Draws the histogram of a figure. The bars with the median and the 99th percentile are highlighted.
pub(super) fn histogram(figure: &Figure) -> Html {
    let bars = &figure.histogram;
    let (Some(first), Some(last)) = (bars.first(), bars.last()) else { return html! {} };
    let most = bars.iter().map(|bar| bar.count).max().unwrap_or(1).max(1);
    let count = u32::try_from(bars.len()).unwrap_or(u32::MAX);
    let width = WIDTH.min(count.saturating_mul(BAR_MAX));
    let shapes = bars.iter().zip(0_u32..).map(|(bar, index)| {
        let (left, right) = (width * index / count, width * (index + 1) / count);
        let share = u32::try_from(u64::from(HEIGHT) * bar.count as u64 / most as u64).unwrap_or(HEIGHT);
        (bar, left, (right - left).saturating_sub(1).max(1), if bar.count > 0 { share.max(BAR_HEIGHT_MIN) } else { 0 })
    });
    let class = |bar: &Bar| match (holds(bar, figure.p50_us), holds(bar, figure.p99_us)) {
        (true, _) => "p50",
        (_, true) => "p99",
        _ => "bar",
    };
    let title = format!("{}: {} samples from {} to {}", figure.what, figure.n, time(first.from_us), time(last.to_us));
    html! {
        svg role="img" aria-label=(title) viewBox=(format!("0 0 {WIDTH} {}", HEIGHT + LABELS)) {
            title { (title) }
            @for (bar, left, width, height) in shapes {
                @if height > 0 {
                    rect class=(class(bar)) x=(left) y=(HEIGHT - height) width=(width) height=(height) {
                        title { (bar.count) " from " (time(bar.from_us)) " to " (time(bar.to_us)) }
                    }
                }
            }
            line class="axis" x1="0" y1=(HEIGHT) x2=(width) y2=(HEIGHT) {}
            @if width == WIDTH {
                text x="0" y=(HEIGHT + LABELS - 4) { (time(first.from_us)) }
                text x=(WIDTH) y=(HEIGHT + LABELS - 4) text-anchor="end" { (time(last.to_us)) }
            } @else {
                text x="0" y=(HEIGHT + LABELS - 4) { (time(first.from_us)) " to " (time(last.to_us)) }
            }
        }
    }
}

fn holds(bar: &Bar, time_us: u64) -> bool {
    (bar.from_us..bar.to_us).contains(&time_us)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::bench::samples::Samples;

    #[test]
    fn each_bar_is_within_the_picture_and_the_median_is_marked() {
        let samples = Samples::from_us((100..200).chain([90_000]).collect());
        let figure = Figure::new("x", "forks <here>".to_owned(), "", &samples);
        let svg = histogram(&figure).into_string();
        assert!(svg.contains("forks &lt;here&gt;: 101 samples from 96 us to 98.3 ms"), "{svg}");
        assert_eq!(svg.matches("class=\"p50\"").count(), 1);
        assert_eq!(svg.matches("class=\"p99\"").count(), 1);
        let drawn = svg.matches("<rect").count();
        assert_eq!(drawn, figure.histogram.iter().filter(|bar| bar.count > 0).count());
        assert!(histogram(&Figure::new("x", String::new(), "", &Samples::default())).into_string().is_empty());
    }
}
