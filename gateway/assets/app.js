// Sign-in, navigation and the theme. A page's address is `#PAGE/PATH?OPTIONS`.

import { adminPages, userPages } from "./access/pages.js";
import { bindIdentity, post, statusOf } from "./api.js";
import { files } from "./files/page.js";
import { space } from "./files/space.js";
import { carryOver } from "./kept.js";
import { outage, pages as operations, sessionOrOutage } from "./operations/pages.js";
import { followActions } from "./progress.js";
import { storage } from "./storage.js";
import { trash } from "./trash.js";
import { button, errorBox, field, form, guardDoubleClicks, h, icon, iconButton, link, reload } from "./ui.js";

/** @import { Route } from "./ui.js" */

const [sidebar, main] = ["sidebar", "page"].map(
  (id) => /** @type {HTMLElement} */ (document.getElementById(id)),
);
const brand = () => h("div.brand", {}, h("img", { src: "/icon.svg", alt: "", width: 28 }), "dfs");
const title = (/** @type {string} */ page) => page[0].toUpperCase() + page.slice(1);
let shown = new AbortController();
/** @type {{address: string, content: Element} | undefined} The last page that could be shown. */
let drawn;

/** @param {string | null} [theme] */
function setTheme(theme = localStorage.getItem("theme")) {
  if (theme) localStorage.setItem("theme", theme);
  document.documentElement.className =
    theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
}

function signIn() {
  shown.abort();
  drawn = undefined;
  for (const open of document.querySelectorAll("dialog")) open.close();
  sidebar.hidden = true;
  main.ariaBusy = null;
  main.replaceChildren(
    form(
      "card.stack.sign-in",
      (fields) => post("sign-in", fields).then(show),
      brand(),
      h("h1", {}, "Sign in"),
      field("Access key", "access_key", { required: true, autocomplete: "username" }),
      field("Secret key", "secret_key", {
        required: true,
        type: "password",
        autocomplete: "current-password",
      }),
      h("button.primary", {}, "Sign in"),
      h("small", {}, "An admin prints your keys with ", h("code", {}, "dfs access key NAME"), "."),
      location.hash === "#link-expired" && errorBox("This sign-in link was used or has expired."),
    ),
  );
  main.querySelector("input")?.focus();
}

/** @param {unknown} error */
const failure = (error) =>
  h(
    "div.stack",
    {},
    h("h1", {}, "This page cannot be shown"),
    errorBox(error),
    h("p", {}, button("Try again", reload)),
  );

/** @param {Element} content */
function draw(content) {
  if (!drawn) followActions();
  const focused = drawn?.address === location.hash ? carryOver(drawn.content, content) : undefined;
  drawn = { address: location.hash, content };

  main.replaceChildren(content);
  if (!document.querySelector("dialog[open]")) (focused ?? main).focus({ preventScroll: true });
}

async function show() {
  shown.abort();
  const { signal } = (shown = new AbortController());
  const [, name, path, options] = location.hash.match(/^#?(\w*)(\/[^?]*)?\??(.*)/) ?? [];

  let user;
  main.ariaBusy = "true";
  try {
    user = await sessionOrOutage();
    signal.throwIfAborted();
    if (!bindIdentity(user.name)) return location.assign("/");

    /** @type {Record<string, (route: Route) => Promise<Element>>} */
    const pages = {
      files,
      space,
      trash,
      ...userPages,
      ...(user.admin && { ...operations, ...adminPages, storage }),
    };
    const page = Object.hasOwn(pages, name) ? name : "files";

    document.title = `${title(page)} · dfs`;
    sidebar.hidden = false;
    sidebar.replaceChildren(
      brand(),
      h(
        "nav",
        {},
        Object.keys(pages).map((other) =>
          h(
            "a",
            { href: link(other, "/"), "aria-current": other === page && "page" },
            icon(other),
            title(other),
          ),
        ),
      ),
      h(
        "div.row",
        {},
        h("span.grow.quiet", {}, user.name),
        iconButton("theme", "Switch between light and dark", () =>
          setTheme(document.documentElement.className === "dark" ? "light" : "dark"),
        ),
        iconButton("leave", "Sign out", () => post("sign-out").then(() => location.assign("/"))),
      ),
    );

    const content = await pages[page]({
      page,
      path: path ?? "/",
      options: Object.fromEntries(new URLSearchParams(options)),
      user,
      signal,
    });
    signal.throwIfAborted();
    draw(content);
  } catch (error) {
    const content = !user && statusOf(error) === 503 ? await outage(error) : failure(error);
    if (!signal.aborted) main.replaceChildren(content);
  }
  if (!signal.aborted) main.ariaBusy = null;
}

addEventListener("hashchange", () => {
  scrollTo(0, 0);
  show();
});
addEventListener("reload", show);
addEventListener("signed-out", signIn);
guardDoubleClicks();
setTheme();
show();
