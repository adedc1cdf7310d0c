# GPUs of a SLURM job, started by srun: --ntasks-per-node processes on each of --nodes nodes
# For a dry run (plan=) outside of the job, set devices and num_nodes yourself.
defaults: [gpu, _self_]
devices: ${oc.decode:${oc.env:SLURM_NTASKS_PER_NODE,1}}  # processes per node, one for each GPU
num_nodes: ${oc.decode:${oc.env:SLURM_NNODES,1}}        # number of nodes
