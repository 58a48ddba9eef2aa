// Sign-in, navigation and the theme. A page's address is `#PAGE/PATH?OPTIONS`.

import { identities, storage } from "./admin.js";
import { get, post } from "./api.js";
import { audit, cluster } from "./cluster.js";
import { files, space } from "./files.js";
import { trash } from "./history.js";
import { errorBox, field, form, h, icon, iconButton, link } from "./ui.js";

/** @import { Route } from "./ui.js" */

const [sidebar, main] = ["sidebar", "page"].map(
  (id) => /** @type {HTMLElement} */ (document.getElementById(id)),
);
const brand = () => h("div.brand", {}, h("img", { src: "/icon.svg", alt: "", width: 28 }), "dfs");
const title = (/** @type {string} */ page) => page[0].toUpperCase() + page.slice(1);
let shown = new AbortController();

/** @param {string | null} [theme] */
function setTheme(theme = localStorage.getItem("theme")) {
  if (theme) localStorage.setItem("theme", theme);
  document.documentElement.className =
    theme ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
}

function signIn() {
  shown.abort();
  for (const open of document.querySelectorAll("dialog")) open.close();
  sidebar.hidden = true;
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

async function show() {
  shown.abort();
  const { signal } = (shown = new AbortController());
  const [, name, path, options] = location.hash.match(/^#?(\w*)(\/[^?]*)?\??(.*)/) ?? [];

  try {
    const user = await get("session");
    signal.throwIfAborted();
    /** @type {Record<string, (route: Route) => Promise<Node>>} */
    const pages = { files, space, trash, ...(user.admin && { cluster, audit, identities, storage }) };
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
        iconButton("leave", "Sign out", () => post("sign-out").then(signIn)),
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
    main.replaceChildren(content);
    main.focus({ preventScroll: true });
  } catch (error) {
    if (!signal.aborted) main.replaceChildren(errorBox(error));
  }
}

addEventListener("hashchange", show);
addEventListener("reload", show);
addEventListener("signed-out", signIn);
setTheme();
show();
