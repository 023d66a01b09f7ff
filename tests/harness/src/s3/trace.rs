//! Finds an operation's longest chain of dependent requests, which decides its duration on a slow store.
//!
//! The endpoint sees only timing, so a request counts as depending on every request that ended before it began. The chain
//! is therefore an upper bound: it includes waiting for a free slot, and background work on the traced keys. Without
//! latency, even concurrent requests can appear in sequence.

/// Later requests are counted, but extend no chain.
const LINKS_MAX: usize = 1_000_000;

#[derive(Debug, Default)]
pub struct Trace {
    /// `TEXT[!OTHER...]`: only keys that contain the text and none of the others are traced. `None` until the first start.
    filter: Option<String>,
    /// Distinguishes the requests of an earlier trace that are still in flight.
    generation: u64,
    requests: u64,
    links: Vec<Link>,
    /// The end of the longest chain of finished requests.
    deepest: Option<usize>,
}

#[derive(Debug)]
struct Link {
    request: String,
    previous: Option<usize>,
    depth: usize,
}

/// A traced request in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    generation: u64,
    link: usize,
}

impl Trace {
    /// Discards the previous trace.
    pub fn start(&mut self, filter: &str) {
        *self = Self {
            filter: Some(filter.to_owned()),
            generation: self.generation + 1,
            ..Self::default()
        };
    }

    pub fn requests(&self) -> u64 {
        self.requests
    }

    /// The method and key of each request, in order.
    pub fn longest_chain(&self) -> Vec<String> {
        let links = std::iter::successors(self.deepest, |&link| self.links[link].previous);
        let mut chain: Vec<_> = links.map(|link| self.links[link].request.clone()).collect();
        chain.reverse();
        chain
    }

    pub(super) fn begin(&mut self, method: &str, key: &str) -> Option<Span> {
        let mut texts = self.filter.as_deref()?.split('!');
        if !key.contains(texts.next()?) || texts.any(|it| key.contains(it)) {
            return None;
        }
        self.requests += 1;
        let link = self.links.len();
        if link == LINKS_MAX {
            return None;
        }
        self.links.push(Link {
            request: format!("{method} {key}"),
            previous: self.deepest,
            depth: self.depth() + 1,
        });
        Some(Span {
            generation: self.generation,
            link,
        })
    }

    pub(super) fn end(&mut self, span: Span) {
        if span.generation == self.generation && self.links[span.link].depth > self.depth() {
            self.deepest = Some(span.link);
        }
    }

    fn depth(&self) -> usize {
        self.deepest.map_or(0, |link| self.links[link].depth)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_requests_are_one_link() {
        let mut trace = Trace::default();
        trace.start("");
        let earlier = trace.begin("GET", "a/earlier").unwrap();
        trace.start("a/!ping");
        assert!(trace.begin("GET", "a/ping").is_none());
        trace.end(earlier);
        assert!(trace.begin("GET", "b/root").is_none());
        let slow = trace.begin("GET", "a/slow").unwrap();
        for keys in [&["a/root"][..], &["a/1", "a/2", "a/3"], &["a/last"]] {
            let spans: Vec<_> = keys
                .iter()
                .flat_map(|key| trace.begin("GET", key))
                .collect();
            spans.into_iter().for_each(|span| trace.end(span));
        }
        trace.end(slow);
        assert_eq!(
            trace.longest_chain(),
            ["GET a/root", "GET a/1", "GET a/last"]
        );
        assert_eq!(trace.requests(), 6);
    }
}
