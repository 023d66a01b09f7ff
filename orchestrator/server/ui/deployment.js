// The page of one deployment. Controls in an `operator` box are hidden from viewers. The `key` includes the namespace.

/** @import {Autoscale, Deployment, Vm} from "./api.js" */
/** @import {Columns} from "./dom.js" */
import { get, getEvents, imageOf, post, request } from "./api.js";
import { badge, box, button, card, el, facts, form, live, mebibytes, note, patch, report, table } from "./dom.js";
import { DEPLOYMENT_COLUMNS, EVENT_COLUMNS, VM_COLUMNS } from "./lists.js";
import { clusterLog } from "./logs.js";
import { displayName, link, parseKey } from "./routes.js";

const EVENT_ROWS = 50;
const REPLICAS_MAX = 1000;
const REPLICA_SUFFIX = /-[0-9a-f]{6}$/;

/** @type {Columns<Vm>} */
const REPLICA_COLUMNS = {
  VM: (vm) => link("vms", vm),
  State: VM_COLUMNS.State,
  Node: VM_COLUMNS.Node,
  Image: imageOf,
};

/** @type {(signal: AbortSignal, key: string) => HTMLElement} */
export function deploymentPage(signal, key) {
  const path = `/v1/deployments/${key}`;
  const { name, namespace } = parseKey(key);
  const actions = deploymentActions(key);
  const status = live(signal, async () => {
    /** @type {Deployment} */
    const deployment = await get(path);
    actions.setState(deployment);
    return deploymentFacts(deployment);
  });
  const replicas = live(signal, async () => {
    /** @type {[Deployment, Vm[]]} */
    const [{ vms }, found] = await Promise.all([get(path), get("/v1/vms", { search: `${name}-`, namespace })]);
    const members = found.filter((vm) => vms.includes(vm.name));
    return members.length > 0 ? table(REPLICA_COLUMNS, members) : note("No replicas.");
  });
  const history = live(signal, async () => {
    // Matching by name includes the replicas that were deleted, which explain a rollback.
    const events = (await getEvents(name, namespace)).filter(
      ({ about }) => about === name || about.replace(REPLICA_SUFFIX, "") === name,
    );
    return table({ ...EVENT_COLUMNS, Resource: (event) => event.about }, events.slice(0, EVENT_ROWS));
  });
  return box(
    "stack",
    card("Status", status, actions.element),
    card("Replicas", box("bounded", replicas)),
    card("Events", box("bounded", history)),
    card("Logs", clusterLog(signal, `${path}/logs`, "deployment")),
  );
}

/** @param {Deployment} deployment */
function deploymentFacts(deployment) {
  const { template } = deployment.spec;
  const image = imageOf({ spec: template });
  return facts({
    Namespace: deployment.namespace ?? null,
    Rollout: badge(deployment.rollout),
    Reason: deployment.why,
    Revision: deployment.revision,
    Ready: DEPLOYMENT_COLUMNS.Ready(deployment),
    Updated: deployment.updated,
    // After a rollback, the template is still the one that was rolled back.
    [deployment.rollout === "rolled_back" ? "Requested image" : "Image"]:
      image && el("div", {}, image, deployment.has_newer_image && note("A newer version exists.")),
    "Each replica": `${template.cpus} vCPU, ${mebibytes(template.memory_mb)}`,
    "Storage class": deployment.storage_class ?? null,
    Autoscaling: deployment.autoscale ? autoscaleRules(deployment.autoscale) : null,
  });
}

/** @param {Autoscale} rules */
function autoscaleRules({ min, max, requests, cpu_percent, scale_down_after_s }) {
  const targets = [requests && `${requests} concurrent requests`, cpu_percent && `${cpu_percent}% CPU`].filter(Boolean);
  const details = `Target per replica: ${targets.join(" or ")}. Scales down after ${scale_down_after_s} s.`;
  return el("div", {}, `${min} to ${max} replicas`, note(details));
}

/** @param {string} key */
function deploymentActions(key) {
  const path = `/v1/deployments/${key}`;
  const name = displayName(parseKey(key));
  const outcome = el("p", { role: "status" });
  const hint = note("");
  const count = el("input", { type: "number", required: true, min: "0", max: String(REPLICAS_MAX) });
  let replicas = 0;
  // A refresh must not overwrite a number that the user has typed.
  let isEdited = false;
  count.oninput = () => {
    isEdited = true;
  };

  /** @param {string} question */
  const confirmRemoval = (question) => confirm(`${question} Removed replicas lose their disks.`);
  async function scale() {
    const wanted = count.valueAsNumber;
    if (wanted < replicas && !confirmRemoval(`Scale ${name} down from ${replicas} to ${wanted}?`)) return;
    const sent = post(`${path}/scale`, wanted).then(() => {
      isEdited = count.valueAsNumber !== wanted;
      return `Scaling to ${wanted} requested.`;
    });
    await report(outcome, sent);
  }
  /** @type {(label: string, verb: string, question: string, done: string) => HTMLElement} */
  const action = (label, verb, question, done) =>
    button(label, async () => {
      if (!confirmRemoval(question)) return;
      const sent = request("POST", `${path}/${verb}`).then(() => done);
      await report(outcome, sent);
    });

  const toolbar = box(
    "toolbar",
    el("label", {}, "Replicas", count),
    el("button", {}, "Scale"),
    action("Restart", "restart", `Replace all replicas of ${name}?`, "Restart requested."),
    action("Roll back", "rollback", `Return ${name} to its previous revision?`, "Rollback requested."),
  );
  toolbar.hidden = true;
  return {
    element: box("operator", form(scale, toolbar), hint, outcome),
    /** @param {Deployment} deployment */
    setState(deployment) {
      toolbar.hidden = false;
      replicas = deployment.replicas;
      if (!isEdited && count.valueAsNumber !== replicas) count.valueAsNumber = replicas;
      patch(
        hint,
        deployment.autoscale && "The autoscaler can change the number of replicas again. ",
        deployment.rollout === "rolled_back" && "Restart retries the update that was rolled back.",
      );
    },
  };
}
