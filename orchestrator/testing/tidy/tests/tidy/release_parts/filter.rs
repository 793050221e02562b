//! Evaluates the Makefile's nextest filters for the tests of the binary `vm`. nextest itself would have to build that binary.

use regex_automata::meta::Regex;
use regex_automata::util::syntax;

/// Tells whether a filter selects the test with this name.
type Filter = Box<dyn Fn(&str) -> bool>;

/// Panics on syntax that the Makefile does not use.
pub(super) fn parse(text: &str) -> Filter {
    let mut parser = Parser { rest: text };
    let filter = parser.parse_union();
    assert!(parser.rest.is_empty(), "cannot parse the filter at {:?}", parser.rest);
    filter
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn accept(&mut self, token: &str) -> bool {
        let Some(rest) = self.rest.trim_start().strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn take_until(&mut self, end: &str) -> &'a str {
        let (taken, rest) = self.rest.split_once(end).expect(end);
        self.rest = rest;
        taken
    }

    fn parse_union(&mut self) -> Filter {
        let mut terms = vec![self.parse_intersection()];
        while self.accept("+") {
            terms.push(self.parse_intersection());
        }
        Box::new(move |test| terms.iter().any(|selects| selects(test)))
    }

    fn parse_intersection(&mut self) -> Filter {
        let mut factors = vec![self.parse_factor()];
        loop {
            if self.accept("&") {
                factors.push(self.parse_factor());
            } else if self.accept("-") {
                factors.push(negate(self.parse_factor()));
            } else {
                return Box::new(move |test| factors.iter().all(|selects| selects(test)));
            }
        }
    }

    fn parse_factor(&mut self) -> Filter {
        if self.accept("not ") {
            return negate(self.parse_factor());
        }
        if self.accept("(") {
            let group = self.parse_union();
            assert!(self.accept(")"), "expected `)` at {:?}", self.rest);
            return group;
        }
        if self.accept("test(/") {
            let ascii = syntax::Config::new().unicode(false);
            let regex = Regex::builder().syntax(ascii).build(self.take_until("/)"));
            let regex = regex.expect("a regular expression");
            return Box::new(move |test| regex.is_match(test));
        }
        let predicate = self.take_until("(").trim();
        let argument = self.take_until(")").to_owned();
        let own_name = match predicate {
            "test" => return Box::new(move |test| test.contains(&argument)),
            "binary" => "vm",
            "binary_id" => "podium-qemu-tests::vm",
            "package" => "podium-qemu-tests",
            _ => panic!("unknown predicate {predicate:?}"),
        };
        Box::new(move |_| argument.trim_start_matches('=') == own_name)
    }
}

fn negate(selects: Filter) -> Filter {
    Box::new(move |test| !selects(test))
}

#[test]
fn difference_binds_more_tightly_than_union() {
    let selects = parse(
        r"(binary(=vm) & test(/^(a|b)\b/)) - test(long::) + not (package(=other) + test(::))",
    );
    let selected = ["a::x", "a::long::x", "ab::x", "x"].map(selects);
    assert_eq!(selected, [true, false, false, true]);
}
