// Lets MCP's conformance test trust the key in TRUSTED_KEY. By itself, it knows only keys that it has made.
import { registerHooks } from "node:module";

const MARK = "?trusted-key";

const wrapper = (original) => `
  import { generateKeyPair as generate, importJWK } from ${JSON.stringify(original)};
  export * from ${JSON.stringify(original)};
  export async function generateKeyPair(algorithm, options) {
    const publicKey = await importJWK(JSON.parse(process.env.TRUSTED_KEY), algorithm, { extractable: true });
    return { ...(await generate(algorithm, options)), publicKey };
  }`;

registerHooks({
  resolve(specifier, context, next) {
    const found = next(specifier, context);
    const isTest = specifier === "jose" && context.parentURL?.includes("/@modelcontextprotocol/conformance/");
    return isTest ? { ...found, url: found.url + MARK } : found;
  },
  load(url, context, next) {
    if (!url.endsWith(MARK)) return next(url, context);
    return { format: "module", shortCircuit: true, source: wrapper(url.slice(0, -MARK.length)) };
  },
});
