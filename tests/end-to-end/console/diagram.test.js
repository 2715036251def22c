// The drawings of `fulcrum lab`: the ring, and the space-time diagram with its scenarios, replay and free recording.
//
// The screenshots `ring-*`, `election-*`, `two-phase-commit-*` and `siblings-*` are those of `docs/pictures`.

const assert = require("node:assert/strict");
const { after, afterEach, before, test } = require("node:test");
const { eventually, openPage, picture, review, shows, startBrowser, startCluster } = require("./support");

const TALL = { width: 1440, height: 1440 };
/** The part of the window's height that the rows of the diagram do not get, and one pause between rows. */
const AROUND_ROWS = 460 + 18;
let browser, lab, page;

before(async () => {
  [browser, lab] = await Promise.all([startBrowser(), startCluster("lab")]);
  page = await openPage(browser, lab.url);
  await page.setViewportSize(TALL);
  // Without the workload, the logs contain only the entries that the pictures explain.
  await button("off").click();
});
afterEach(() => assert.deepEqual(page.faults.splice(0), []));
after(() => Promise.all([browser?.close(), lab?.stop()]));

const button = (name) => page.getByRole("button", { name, exact: true });
const count = (selector) => page.locator(`#diagram ${selector}`).count();
const texts = (selector) => page.locator(`#diagram ${selector}`).allTextContents();

async function play(id) {
  await page.click(`[data-play="${id}"]`);
  const result = page.locator(`[data-scenario="${id}"] .result`);
  await result.waitFor({ timeout: 180_000 });
  assert.equal(await result.getAttribute("data-verdict"), "shown", await result.textContent());
}

/** Waits until the sentences in the margin match the patterns, in their order. */
function explains(...patterns) {
  const all = new RegExp(patterns.map(({ source }) => source).join(".*"));
  return eventually(async () => assert.match((await texts(".margin")).join(" ").replaceAll("\u00a0", " "), all));
}

/** Marks the last visible step that has this text, and takes screenshots of the diagram up to that step. */
async function pictures(name, text) {
  const index = (await texts(".marks")).findLastIndex((one) => text.test(one));
  const row = page.locator("#diagram .step").nth(index);
  await row.dispatchEvent("click");
  const [first, last] = await Promise.all([page.locator("#diagram .step").first().boundingBox(), row.boundingBox()]);
  await page.setViewportSize({ ...TALL, height: Math.ceil(last.y + last.height - first.y) + AROUND_ROWS });
  await eventually(async () =>
    assert.ok((await page.locator(".figure").boundingBox()).height < page.viewportSize().height - 200),
  );
  await inBothThemes("#diagram", name);
  await page.setViewportSize(TALL);
}

async function inBothThemes(selector, name) {
  await page.mouse.move(0, 0);
  await page.locator(selector).evaluate((card) => card.scrollIntoView());
  for (const colorScheme of ["dark", "light"]) {
    await page.emulateMedia({ colorScheme });
    await picture(page.locator(selector), `${name}-${colorScheme}`);
  }
}

/** Checks that a window of 1440 by 900 opens the diagram with this conclusion, and with these texts before it. */
async function concludes(conclusion, ...patterns) {
  await page.setViewportSize({ width: 1440, height: 900 });
  await eventually(async () => assert.ok((await page.locator(".figure").boundingBox()).height < 700));
  await shows(page, "#diagram .conclusion", conclusion);
  await shows(page, "#caption", conclusion);
  for (const pattern of patterns) await shows(page, ".figure", pattern);
  await page.setViewportSize(TALL);
}

/** Lists the texts and boxes of the diagram that cover another one, or the tip of the arrow that they describe. */
function overlaps() {
  return page.locator(".figure").evaluate((figure) => {
    const boxOf = (element) => {
      const { left, right, top, bottom } = element.getBoundingClientRect();
      // The box of a text includes the space between lines.
      const space = element.localName === "text" ? 2.5 : 0;
      return { left, right, top: top + space, bottom: bottom - space };
    };
    const meet = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
    const name = (element) => element.textContent || element.parentNode.textContent;

    const selector = "text:not(:empty, .pill *, .entry *, .lamport *), :is(.pill, .entry) rect";
    const parts = [...figure.querySelectorAll(selector)].map((part) => ({ name: name(part), ...boxOf(part) }));
    const found = parts.flatMap((a, index) =>
      parts.slice(index + 1).flatMap((b) => (meet(a, b) ? `${a.name} and ${b.name}` : [])),
    );
    for (const label of figure.querySelectorAll('[data-type="arrive"] .label')) {
      const point = label.parentNode.querySelector(".point");
      const place = `translate(${point.getAttribute("cx")} ${point.getAttribute("cy")})`;
      const tip = figure.querySelector(`.tip[transform^="${place}"]`);
      if (meet(boxOf(label), boxOf(tip))) found.push(`${name(label)} and its arrow`);
    }
    return found;
  });
}

/** Checks the labels in a wide window, and in one whose lines have the least room. */
async function hasSeparateLabels() {
  for (const width of [390, TALL.width]) {
    await page.setViewportSize({ ...TALL, width });
    await eventually(async () => {
      assert.equal((await count(".margin")) > 0, width === TALL.width);
      assert.deepEqual(await overlaps(), []);
    });
  }
}

/** The events of the recording, as the page loads them. */
function recordedEvents() {
  return page.evaluate(async () => {
    const { recording } = await import("./lab/recording.js");
    return recording.events;
  });
}

test("the ring names the group that serves a key, and the keys that a new group takes", async () => {
  const [consistent, modulo] = ['[data-method="consistent"]', '[data-method="modulo"]'];
  for (const key of ["ü", "cart/{7}/tea", '("order", {"ann"}, 7)', "user/42"]) {
    const { receipt } = await lab.cli("put", "orders", key, "1");
    await page.fill("#ring-key", key);
    await eventually(async () => assert.equal(await page.textContent(`${consistent} code`), key));
    await shows(page, `${consistent} .located`, new RegExp(`slot \\d+, and is in g${receipt.group}$`));
  }
  await button("Split a group").click();
  await shows(page, `${consistent} .total`, /^1[78] %$/);
  await shows(page, `${modulo} .total`, /^75 %$/);
  await inBothThemes("#ring", "ring");
  await page.click(`${consistent} button.moves`);
  await shows(page, `${consistent} .located`, /moves from g[123] to g16$/);
});

test("an election shows lost messages, the votes, and logs that end in the new epoch", async () => {
  const playing = play("failover-without-etcd");
  await eventually(async () =>
    assert.doesNotMatch(
      await page.textContent("#replicas"),
      /carts/,
      "the scenario hides a keyspace that it does not use",
    ),
  );
  await playing;
  await explains(/is killed/, /becomes a candidate/, /only vote of epoch/, /is now the primary/, /is committed/);
  assert.ok((await count('.message.lost[data-kind="request_vote"] .cross')) > 0);
  assert.equal(await count(".message.heartbeat"), 0);
  const [, epoch] = /primary, epoch (\d+)/.exec(await texts(".after .role"));
  assert.equal(await page.locator("#diagram .after .state", { hasText: `of epoch ${epoch},` }).count(), 2);
  assert.equal(await page.locator("#diagram .before .state", { hasText: `of epoch ${epoch},` }).count(), 0);
  await pictures("election", /is committed/);
});

test("the labels of an election cover neither each other nor their arrows", async () => {
  assert.ok((await count(".label.votes")) > 0);
  await hasSeparateLabels();
});

test("keys, buttons, the slider and slow motion replay the steps", async () => {
  await page.focus(".figure");
  await page.keyboard.press("Home");
  await shows(page, "#caption", /^Next step of the scenario: Select a node/);
  await page.keyboard.press("ArrowRight");
  await button("Next step").click();
  await button("Previous step").click();
  await shows(page, ".replay", /step 2 of/);
  await page.locator("#step").fill("5");
  await shows(page, ".replay", /step 6 of/);
  await button("Slow motion").click();
  await eventually(async () => assert.ok(Number(await page.inputValue("#step")) > 6));
  await button("Pause").click();
  assert.ok((await count(".marks.future")) > 0);
});

test("heartbeats and Lamport times appear on demand", async () => {
  assert.equal(await count(".lamport"), 0);
  await button("Lamport times").click();
  assert.ok((await count(".lamport")) > 0);
  await button("Heartbeats").click();
  await page.locator(".figure").press("End");
  assert.ok((await count(".message.heartbeat")) > 0);
});

test("two-phase commit shows both phases between the coordinator and two groups", async () => {
  await play("coordinator-dies");
  await concludes(/finished without the coordinator/, /coordinator killed/);
  await button("Replication").click();
  assert.ok((await count('[data-kind="append"]')) > 0);
  await button("Replication").click();
  await page.locator(".steps .link").nth(1).click();
  // Both groups vote at once, and their votes are the decision.
  await explains(/Phase 1/, /Phase 1/, /locks 1 key/, /votes yes/, /votes yes/, /Phase 2/, /releases its locks/);
  assert.ok((await texts(".before .name")).includes("coordinator"));
  await button("Back to live").click();
  await pictures("two-phase-commit", /unlocked/);
});

test("concurrent writes appear as siblings, with vector clocks", async () => {
  await play("siblings");
  await concludes(/as siblings/, /Neither write has seen the other/);
  await explains(/stores tea\+milk/, /stores tea\+eggs/, /as siblings/);
  assert.ok((await count('.message.lost[data-kind="store"]')) > 0);
  assert.ok((await count('.message.arrived[data-kind="repair"]')) > 0);
  await pictures("siblings", /as.?siblings/);
  assert.equal(await count(".after .siblings"), 6);
  assert.match(String(await texts(".after .role")), /(clock \[\d+, \d+, \d+\]),\1,\1/);
  await review(page, "diagram");
  await page.setViewportSize(TALL);
});

test("each transaction has a line of its own", async () => {
  await play("write-skew");
  await concludes(/no doctor is on call/, /Ann reads bob/, /Bob reads ann/);
  assert.match(String(await texts(".before .name")), /^Ann,n\d,Bob$/);
  await play("wait-die");
  await concludes(/dies/, /waits for the lock/);
  assert.match(String(await texts(".before .name")), /^older transfer,.*,younger transfer$/);
  await hasSeparateLabels();
});

test("four voters count their votes, and find no majority", async () => {
  await play("even-replicas");
  await concludes(/no majority/, /2 of 4 would vote/);
});

test("the scenarios about clocks open with their effect in view", async () => {
  await play("lamport-time");
  await concludes(/did not cause B/, /stores B/, /stores C/);
  await play("fast-clock");
  await concludes(/is lost/, /stores 21/);
});

test("a message of an old epoch is marked as rejected", async () => {
  await play("old-epoch");
  await page.locator(".figure").press("Home");
  await eventually(async () => {
    await page.keyboard.press("PageDown");
    assert.ok((await count(".message.rejected")) > 0);
  });
});

test("a late request for a vote has no cross, and one to the killed node has", async () => {
  await play("split-vote");
  await explains(/is killed/, /asks for votes/);
  const [killed] = (await recordedEvents()).flatMap((event) => event.killed ?? []);
  // A lost message ends shortly before the line of its recipient.
  const recipients = new Set();
  await page.locator(".figure").press("Home");
  do {
    await page.keyboard.press("PageDown");
    const names = await page.locator('.lost[data-kind="request_vote"] .cross').evaluateAll((crosses) => {
      const names = [...document.querySelectorAll("#diagram .before .name")];
      const distance = (a, b) => Math.abs(a.transform.baseVal[0].matrix.e - b.getAttribute("x"));
      return crosses.map((cross) => names.toSorted((a, b) => distance(cross, a) - distance(cross, b))[0].textContent);
    });
    for (const name of names) recipients.add(name);
  } while (!(await button("Next step").isDisabled()));
  assert.deepEqual([...recipients], [`n${killed}`]);
});

test("the lines of a lost zone are dead, and each step has the same time in the list and in the diagram", async (t) => {
  await play("lose-a-region");
  await shows(page, "#caption", /the write to regional fails/);
  await t.test("lines", async () => {
    const states = await texts(".after .state.stopped :is(.name, .role)");
    assert.match(String(states), /^client in b,zone lost(,n\d,zone lost){2}$/);
  });
  await t.test("times", async () => {
    for (const step of await page.locator(".steps li").all()) {
      await step.locator(".link").click();
      const listed = Number(/[\d.]+/.exec(await step.locator(".link").textContent()));
      const drawn = parseFloat((await texts(".marks:has(.pill.title) .time"))[0]);
      assert.ok(Math.abs(listed - drawn) < 0.052, `${listed} s and ${drawn} s`);
    }
  });
  await button("Back to live").click();
});

test("a recorded election shows the kill before its effects, in each of 3 recordings", async () => {
  const returnedGroup = async () => {
    const { groups, nodes } = await lab.cli("status");
    const inZoneB = ({ primary }) => nodes.find(({ id }) => id === primary)?.zone === "b";
    assert.ok(groups.every((group) => group.ready && (group.mode === "leaderless" || inZoneB(group))));
    return groups.find(({ keyspace }) => keyspace === "ledger");
  };
  for (let round = 0; round < 3; round++) {
    const { id, primary, replicas } = await eventually(returnedGroup);
    const isEffect = ({ peer, at }) => peer === `n${primary}` && replicas.some(({ node }) => at === `n${node}`);
    await page.locator(`.cell[data-group="${id}"]`).first().click();
    await button(`Record g${id} of ledger`).click();
    await button("Stop recording").waitFor();
    await button(`Kill n${primary}`).click();
    await eventually(async () => {
      const events = await recordedEvents();
      assert.ok(events.some(({ role, at }) => role === "primary" && at !== `n${primary}`));
      assert.ok(events.some(isEffect));
    });
    await button("Stop recording").click();

    const events = await recordedEvents();
    const kill = events.findIndex((event) => event.killed?.includes(primary));
    const effect = events.findIndex(isEffect);
    assert.ok(kill >= 0 && kill < effect, `the kill is event ${kill}, and its first effect ${effect}`);
    assert.equal(await page.locator("#diagram .pill", { hasText: "restarts" }).count(), 0);
    await button("Heal everything").click();
  }
  await eventually(returnedGroup);
  await page.locator('.cell[data-group="1"]').first().click();
});

test("a user records a group, and sees an isolated node", async () => {
  await page.selectOption("#filter", "");
  await button("Record g1 of orders").click();
  await button("Stop recording").waitFor();
  await button("Cut n3 off").click();
  await shows(page, '[data-node="3"] .zone', /^cut off$/);
  await shows(page, "#diagram .pill.fault", /n3 cut off/);
  await button("Heal everything").click();
  await button("Stop recording").click();
  await button("Record g1 of orders").waitFor();
});
