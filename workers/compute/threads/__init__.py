"""Thread pools of MindSpore's CPU kernels, sized by the job spec instead of by the machine."""
