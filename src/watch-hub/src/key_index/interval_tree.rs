//! An interval tree over bounded ranges, for point (stabbing) queries.

use std::{borrow::Borrow, cmp::Ordering, mem};

/// A half-open interval and its id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Span<Point, Id> {
    pub(super) start: Point,
    pub(super) end: Point,
    pub(super) id: Id,
}

/// A set of spans.
///
/// An AVL tree ordered by start, where each node stores the maximum end in its subtree. A query
/// prunes spans that start after the point and subtrees that end at or before it. Apart from one
/// root-to-leaf path, every subtree visited contains a match, so k matches cost O((k + 1) log n).
/// An update costs O(log n). The height also bounds the recursion depth of the functions below.
#[derive(Debug)]
pub(super) struct IntervalTree<Point, Id> {
    root: Link<Point, Id>,
}

type Link<Point, Id> = Option<Box<Node<Point, Id>>>;

/// Indexes into `Node::children`.
const LEFT: usize = 0;
const RIGHT: usize = 1;

#[derive(Debug)]
struct Node<Point, Id> {
    span: Span<Point, Id>,
    /// The maximum end in this subtree.
    max_end: Point,
    /// Height of this subtree; 1 for a leaf.
    height: u8,
    children: [Link<Point, Id>; 2],
}

impl<Point, Id> Default for IntervalTree<Point, Id> {
    fn default() -> IntervalTree<Point, Id> {
        IntervalTree { root: None }
    }
}

impl<Point: Clone + Ord, Id: Copy + Ord> IntervalTree<Point, Id> {
    /// Returns whether the span is new.
    pub(super) fn add(&mut self, span: Span<Point, Id>) -> bool {
        add(&mut self.root, span)
    }

    /// Does nothing if the span is not in the set.
    pub(super) fn remove(&mut self, span: &Span<Point, Id>) {
        remove(&mut self.root, span);
    }

    /// Calls `visit` for each span that contains `point`.
    pub(super) fn for_each_match<Q>(&self, point: &Q, visit: &mut impl FnMut(Id))
    where
        Point: Borrow<Q>,
        Q: Ord + ?Sized,
    {
        for_each_match(&self.root, point, visit);
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.root.is_none()
    }
}

fn add<Point: Clone + Ord, Id: Ord>(link: &mut Link<Point, Id>, span: Span<Point, Id>) -> bool {
    let Some(node) = link else {
        let max_end = span.end.clone();
        let children = [None, None];
        *link = Some(Box::new(Node { span, max_end, height: 1, children }));
        return true;
    };
    let is_new = match span.cmp(&node.span) {
        Ordering::Less => add(&mut node.children[LEFT], span),
        Ordering::Equal => false,
        Ordering::Greater => add(&mut node.children[RIGHT], span),
    };
    if is_new {
        balance(node);
    }
    is_new
}

fn remove<Point: Clone + Ord, Id: Ord>(link: &mut Link<Point, Id>, span: &Span<Point, Id>) {
    let Some(node) = link else { return };
    match span.cmp(&node.span) {
        Ordering::Less => remove(&mut node.children[LEFT], span),
        Ordering::Equal => match pop_min(&mut node.children[RIGHT]) {
            Some(next) => node.span = next,
            None => {
                *link = node.children[LEFT].take();
                return;
            }
        },
        Ordering::Greater => remove(&mut node.children[RIGHT], span),
    }
    balance(node);
}

fn pop_min<Point: Clone + Ord, Id>(link: &mut Link<Point, Id>) -> Option<Span<Point, Id>> {
    let node = link.as_mut()?;
    if let Some(first) = pop_min(&mut node.children[LEFT]) {
        balance(node);
        return Some(first);
    }
    let Node { span, children: [_, right], .. } = *link.take()?;
    *link = right;
    Some(span)
}

fn for_each_match<Point, Id, Q>(link: &Link<Point, Id>, point: &Q, visit: &mut impl FnMut(Id))
where
    Point: Borrow<Q>,
    Id: Copy,
    Q: Ord + ?Sized,
{
    let Some(node) = link else { return };
    if node.max_end.borrow() <= point {
        return;
    }
    for_each_match(&node.children[LEFT], point, visit);
    if node.span.start.borrow() <= point {
        if point < node.span.end.borrow() {
            visit(node.span.id);
        }
        for_each_match(&node.children[RIGHT], point, visit);
    }
}

/// Rebalances `node` after one insertion or removal below it. The heights of its children differ by
/// at most 2 before, and by at most 1 after.
fn balance<Point: Clone + Ord, Id>(node: &mut Box<Node<Point, Id>>) {
    for (high, low) in [(LEFT, RIGHT), (RIGHT, LEFT)] {
        if height(&node.children[high]) > height(&node.children[low]) + 1 {
            if let Some(child) = &mut node.children[high]
                && height(&child.children[low]) > height(&child.children[high])
            {
                rotate(child, low);
            }
            return rotate(node, high);
        }
    }
    node.update();
}

/// Rotates the child on `side` into the position of `node`.
fn rotate<Point: Clone + Ord, Id>(node: &mut Box<Node<Point, Id>>, side: usize) {
    let Some(mut pivot) = node.children[side].take() else { return };
    node.children[side] = pivot.children[1 - side].take();
    node.update();
    mem::swap(node, &mut pivot);
    node.children[1 - side] = Some(pivot);
    node.update();
}

fn height<Point, Id>(link: &Link<Point, Id>) -> u8 {
    link.as_ref().map_or(0, |node| node.height)
}

impl<Point: Clone + Ord, Id> Node<Point, Id> {
    /// Recomputes `height` and `max_end` from the children.
    fn update(&mut self) {
        let [left, right] = &self.children;
        self.height = 1 + height(left).max(height(right));
        let ends = [left, right].into_iter().flatten().map(|node| &node.max_end);
        self.max_end = ends.fold(&self.span.end, Ord::max).clone();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;

    use super::*;

    thread_local! {
        static COMPARISONS: Cell<usize> = const { Cell::new(0) };
    }

    /// A point that counts comparisons.
    #[derive(Clone, Debug, PartialEq, Eq)]
    struct Probe(u32);

    impl Ord for Probe {
        fn cmp(&self, other: &Probe) -> Ordering {
            COMPARISONS.set(COMPARISONS.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for Probe {
        fn partial_cmp(&self, other: &Probe) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    fn span(start: u32, end: u32, id: u8) -> Span<Probe, u8> {
        Span { start: Probe(start), end: Probe(end), id }
    }

    /// Checks the invariants of a subtree and returns its height.
    fn check_node(link: &Link<Probe, u8>) -> u8 {
        let Some(node) = link else { return 0 };
        let heights = node.children.each_ref().map(check_node);
        assert!(heights[LEFT].abs_diff(heights[RIGHT]) < 2, "unbalanced: {node:?}");
        assert_eq!(node.height, 1 + heights[LEFT].max(heights[RIGHT]));
        let ends = node.children.iter().flatten().map(|node| node.max_end.0);
        assert_eq!(node.max_end.0, ends.fold(node.span.end.0, u32::max));
        node.height
    }

    proptest! {
        #[test]
        fn matches_linear_scan_and_stays_balanced(
            changes in prop::collection::vec((0u8..3, 0u32..20, 0u32..20, 0u8..3), 0..300),
        ) {
            let (mut spans, mut model) = (IntervalTree::default(), Vec::new());
            for (kind, start, end, id) in changes {
                let span = span(start, end, id);
                model.retain(|other| *other != span);
                if kind > 0 {
                    spans.add(span.clone());
                    model.push(span);
                } else {
                    spans.remove(&span);
                }
                check_node(&spans.root);
            }
            for point in 0..20 {
                let mut actual = Vec::new();
                spans.for_each_match(&Probe(point), &mut |id| actual.push(id));
                let contains = |span: &&Span<Probe, u8>| {
                    (span.start.0..span.end.0).contains(&point)
                };
                let mut expected: Vec<u8> =
                    model.iter().filter(contains).map(|span| span.id).collect();
                actual.sort_unstable();
                expected.sort_unstable();
                prop_assert_eq!(actual, expected);
            }
        }
    }

    #[test]
    fn wide_span_keeps_operations_logarithmic() {
        const NARROW: u32 = 10_000;
        const COMPARISONS_MAX: usize = 200;
        let mut spans = IntervalTree::default();
        for start in 0..NARROW {
            spans.add(span(start, start + 1, 0));
        }
        let wide = span(0, NARROW, 1);
        let check = |op: &mut dyn FnMut()| {
            COMPARISONS.set(0);
            op();
            assert!(COMPARISONS.get() < COMPARISONS_MAX, "{} comparisons", COMPARISONS.get());
        };
        check(&mut || assert!(spans.add(wide.clone())));
        for point in [0, 1, NARROW / 2, NARROW - 1] {
            let mut actual = Vec::new();
            check(&mut || spans.for_each_match(&Probe(point), &mut |id| actual.push(id)));
            actual.sort_unstable();
            assert_eq!(actual, [0, 1]);
        }
        check(&mut || spans.remove(&wide));
        check(&mut || spans.for_each_match(&Probe(NARROW), &mut |id| panic!("{id} matched")));
    }
}
